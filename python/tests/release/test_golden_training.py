"""Training jobs that an earlier release has begun continue. `golden/training.py` has the jobs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import safetensors.numpy
from golden import training
from golden.write_features import SKIP
from test_golden_features import command, records, unpack
from versions import needs

import tierkeep

pytestmark = pytest.mark.usefixtures("ram")

#: A run belongs to the real path of its manager's folder. This stands in for a mount at that path.
SAME_FOLDER = """
import os, sys

def realpath(path, original=os.path.realpath, **options):
    found = original(path, **options)
    return sys.argv[2] if found == original("orbax") else found

os.path.realpath = realpath
"""


def test_stored_loop_resumes_on_its_next_batch(tmp_path: Path) -> None:
    command("verify", unpack("loop", tmp_path))
    undisturbed = json.loads((tmp_path / "undisturbed.json").read_text())
    another_seed = 2
    resumed = training.run(training.LOOP, tmp_path, 15, another_seed)
    assert resumed == {"steps": undisturbed["steps"][7:], "visits": [3] * 20}


def test_stored_loop_with_epochs_resumes_on_its_next_batch(tmp_path: Path) -> None:
    run = unpack("epochs", tmp_path)
    (manifest,) = run.glob("0*/*/rank-000000.json")
    assert '"progress"' in manifest.read_text() and '"tierkeep:Array"' in manifest.read_text()
    command("verify", run)
    undisturbed = json.loads((tmp_path / "undisturbed.json").read_text())
    no_stop, another_seed = 0, 2
    assert training.run(training.EPOCHS, tmp_path, no_stop, another_seed) == undisturbed[7:]


def test_stored_branch_continues_after_its_skipped_data(tmp_path):
    run = unpack("branch", tmp_path)
    assert "branch_of" in next(run.glob(f"{5:020}/*/rank-000000.json")).read_text()
    assert "parent" in command("inspect", run)
    batches = [rows for _, rows in json.loads((tmp_path / "undisturbed.json").read_text())]
    resumed = training.run_branch(tmp_path, "run", 11, 2, SKIP)
    assert resumed == [[step, rows] for step, rows in enumerate(batches[5 + 4 :], 6)]


def test_stored_state_that_no_state_dict_has_resumes(tmp_path):
    manifest = next(unpack("omitted", tmp_path).glob("0*/*/rank-000000.json")).read_text()
    for key in ("switched", "groups", "tierkeep_inner", "tierkeep_params", "tierkeep_pruned"):
        assert key in manifest
    undisturbed = json.loads((tmp_path / "undisturbed.json").read_text())
    assert training.run(training.OMITTED, tmp_path, 6) == undisturbed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "script"),
    [
        pytest.param("lightning", training.LIGHTNING, marks=needs("lightning", "2.6", "its state")),
        ("accelerate", training.ACCELERATE),
    ],
    ids=["lightning", "accelerate"],
)
def test_stored_job_of_a_framework_resumes_on_its_next_batch(tmp_path, name, script):
    manifest = next(unpack(name, tmp_path).glob("0*/*/rank-000000.json")).read_text()
    assert "tierkeep_per_rank" in manifest
    assert ("tierkeep_omitted" in manifest) == (name == "lightning")
    undisturbed = json.loads((tmp_path / "undisturbed.json").read_text())
    no_stop, another_seed = 0, 2
    assert training.run(script, tmp_path, no_stop, another_seed) == undisturbed[7:]


def test_stored_generation_settings_of_the_base_model_are_exported(tmp_path):
    run = unpack("generation", tmp_path)
    assert "source_files" in next(run.glob("0*/*/rank-000000.json")).read_text()
    command("export", run, "--to", f"{tmp_path}/model/")
    assert json.loads((tmp_path / "model/generation_config.json").read_text())["num_beams"] == 3


def test_stored_subclass_in_a_sharded_tensor_resumes(tmp_path: Path) -> None:
    run = unpack("sharded_subclass", tmp_path)
    assert "tierkeep:ShardedSubclass" in next(run.glob("0*/*/rank-000001.json")).read_text()
    command("verify", run)
    assert training.run_ranks(training.SUBCLASS, tmp_path, 2) == [
        {"codes": [0, 1, 2, 3], "scales": [0.5, 0.5]},
        {"codes": [4, 5, 6, 7], "scales": [1.5, 1.5]},
    ]


@pytest.mark.parametrize("ranks", [2, 1])
def test_ddp_model_that_was_stored_once_resumes(tmp_path: Path, ranks: int) -> None:
    run = unpack("ddp", tmp_path)
    indices = list(range(3 * 48 * 48))
    shards = [safetensors.numpy.load_file(it) for it in run.glob("0*/*/*.safetensors")]
    sizes = [sum(it.size for name, it in shard.items() if "model/" in name) for shard in shards]
    assert sum(sizes) == len(indices) > max(sizes), "each rank has stored a part"
    command("verify", run)
    expected = [{"step": 1, "weights": indices, "own": rank + 1} for rank in range(ranks)]
    assert training.run_ranks(training.DDP, tmp_path, ranks) == expected
    assert tierkeep.load(run, 2)["model"]["2.weight"][-1, -1] == 2 * indices[-1]


@pytest.mark.slow
@needs("orbax-checkpoint", "0.12", "the handlers that wrote this run")
def test_stored_step_of_a_manager_resumes(tmp_path: Path) -> None:
    run = unpack("manager", tmp_path)
    assert not list(tmp_path.glob("orbax/[0-9]*")), "only tierkeep has the step"
    command("verify", run)
    folder = (tmp_path / "folder.txt").read_text()
    resumed = training.run(SAME_FOLDER + training.MANAGER, tmp_path, 6, folder)
    assert resumed == {"start": 3, "w": [0, 6, 12, 18], "rows": 48}
    assert tierkeep.Checkpointer(run).steps()[-1].step == 6


@pytest.mark.slow
@needs("orbax-checkpoint", "0.12", "the handlers that wrote this run")
def test_stored_manager_that_has_left_nan_behind_resumes(tmp_path: Path) -> None:
    run = unpack("abandoned", tmp_path)
    assert list(tmp_path.glob("orbax/abandoned/*"))
    assert "sequences" in next(run.glob(f"{3:020}/*/rank-000000.json")).read_text()
    folder = (tmp_path / "folder.txt").read_text()
    resumed = training.run(SAME_FOLDER + training.DIVERGING_MANAGER, tmp_path, "[5, 0]", folder)
    assert resumed == {"start": 3, "params": [5, 5]}


@pytest.mark.parametrize("name", ["results", "after_training"])
def test_stored_results_are_fetched(tmp_path: Path, name: str) -> None:
    run = unpack(name, tmp_path)
    command("verify", run, "--deep")
    command("restore", run, "--results", "--to", tmp_path / "copy")
    assert (tmp_path / "copy/log.txt").read_text() == "1 2 "
    model = safetensors.numpy.load_file(tmp_path / "copy/tierkeep-model-2/model.safetensors")
    assert model["weight"].tolist() == [[2] * 4]


@pytest.mark.slow
@needs("transformers", "5.27", "the Trainer's state that this run has")
@pytest.mark.parametrize(("steps", "trained", "log"), [(2, [], "1 2 "), (3, [3], "1 2 3 ")])
def test_job_with_stored_results_starts_on_a_new_machine(
    tmp_path: Path, steps: int, trained: list[int], log: str
) -> None:
    unpack("results", tmp_path)
    assert training.run_trainer(tmp_path, steps) == {"trained": trained, "weights": [[steps] * 4]}
    assert (tmp_path / "out/log.txt").read_text() == log


@pytest.mark.slow
@needs("transformers", "5.27", "the Trainer's state that this run has")
def test_stored_file_from_after_training_is_withheld_if_the_job_trains_on(tmp_path: Path) -> None:
    run = unpack("after_training", tmp_path)
    assert records(run, "_files/0/*.json")[-1]["after_training"] == ["log.txt"]
    assert training.run_trainer(tmp_path, 3) == {"trained": [3], "weights": [[3] * 4]}
    assert (tmp_path / "out/log.txt").read_text() == "3 "
