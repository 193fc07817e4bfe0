"""The flags for Megatron-LM, OLMo-core and Levanter, on files that imitate their steps."""

import shutil

import pytest
from folder_jobs import end, read, start, write

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("flags", "name", "parts", "marker", "folders"),
    [
        pytest.param(
            "",
            "iter_0000007",
            [["__0_0.distcp", ".metadata", "metadata.json"], ["__1_0.distcp"]],
            {"latest_checkpointed_iteration.txt": "7"},
            "ab",
            id="megatron-lm",
        ),
        pytest.param(
            "--steps step{step} --done .metadata.json",
            "step7",
            [
                ["train/rank0.pt", "model_and_optim/__0_0.distcp", "model_and_optim/.metadata"],
                ["train/rank1.pt", "model_and_optim/__1_0.distcp"],
            ],
            {"step7/.metadata.json": "{}"},
            "aa",  # Its trainer refuses separate folders.
            id="olmo-core",
        ),
        pytest.param(
            "--steps step-{step} --done metadata.json",
            "step-7",
            [["manifest.ocdbt", "d/0a"], ["d/1b"]],
            {"step-7/metadata.json": "{}"},
            "aa",  # All processes write to one database, so they share the folder.
            id="levanter",
        ),
    ],
)
def test_a_step_of_two_nodes_waits_for_rank_0_and_returns_to_lost_folders(
    run, tmp_path, flags, name, parts, marker, folders
):
    folders = [tmp_path / folder for folder in folders]
    nodes = start(run, folders, *flags.split())
    for folder, files in zip(folders, parts, strict=True):
        write(folder / name, dict.fromkeys(files, "content"))
    assert next(iter(marker)).split("/")[-1] in nodes[0].expect(f"{name} is not saved yet")
    write(folders[0], marker)
    nodes[0].expect("as step 7")
    write(folders[0] / name, {"config.json": "{}"})  # OLMo-core adds this after its marker.
    end(*nodes)
    expected = read(folders[0]) | read(folders[1])
    for folder in set(folders):
        shutil.rmtree(folder)
    end(*start(run, folders, *flags.split(), resumes=name))
    assert read(folders[0]) == read(folders[1]) == expected
