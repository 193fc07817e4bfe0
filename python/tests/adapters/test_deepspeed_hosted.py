"""DeepSpeed under the Trainer and Accelerate, compared with the same job without tierkeep."""

from __future__ import annotations

import itertools
import json
import math
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from processes import HERE, ended, start
from transformers import LlamaConfig, LlamaForCausalLM

from tierkeep.deepspeed._partition import boxes

pytestmark = pytest.mark.slow

JOBS = """
    import json, sys
    import transformers
    sys.path.insert(0, sys.argv[1])
    import deepspeed_job

    deepspeed_job.use_cpus()
    for job in json.loads(sys.argv[3]):
        deepspeed_job.Job(sys.argv[2], **job).run()
"""
LORA = {"lora": True, "options": {"trainable_only": True}}
OWN_SAVES = {"save_strategy": "steps", "save_steps": 3}
SCHEDULER = {"scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": "auto"}}}
CPU = {"device": "cpu"}
VARIANTS = {
    "zero0": {"stage": 0},
    "zero1": {"stage": 1, "config": SCHEDULER},
    "zero2-bf16": {"stage": 2, "bf16": True, "options": {"capture": "overlap"}},
    "zero2-lora": {"stage": 2, **LORA},
    "zero3": {"stage": 3, "options": {"capture": "overlap"}},
    "zero3-bf16-lora": {"stage": 3, "bf16": True, "lora": True},
    "zero3-offload": {
        "stage": 3,
        "bf16": True,
        "zero": {"offload_optimizer": CPU, "offload_param": CPU},
    },
    "zero3-lora": {"stage": 3, **LORA},
}


@pytest.fixture
def root(tmp_path: Path, run: Path) -> Path:
    """With odd sizes, partitions end within rows and have padding."""
    sizes = {"vocab_size": 31, "hidden_size": 6, "intermediate_size": 7, "num_attention_heads": 1}
    config = LlamaConfig(
        **sizes, num_hidden_layers=1, attention_dropout=0.1, tie_word_embeddings=True
    )
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained(tmp_path / "base")
    return tmp_path


def train(root: Path, *jobs: dict[str, Any], ranks: int = 2) -> list[dict[str, Any]]:
    shutil.rmtree(root / "results", ignore_errors=True)
    (root / "results").mkdir()
    for rank in start(ranks, JOBS, HERE, root, json.dumps(jobs)):
        code, _, errors = ended(rank, 400)
        assert code == 0 or jobs[-1].get("kill"), errors
    return [torch.load(file) for file in sorted((root / "results").iterdir())]


def assert_resumed(ours: dict[str, Any], plain: dict[str, Any], step: int) -> None:
    assert (ours.get("error"), ours["warnings"]) == (None, [])
    assert ours["steps"] == plain["steps"][step:]
    torch.testing.assert_close(ours["weights"], plain["weights"], rtol=0, atol=0)


def exported(run: Path, *flags: str) -> Any:
    to = Path(f"{run}-export{len(flags)}")
    command = [Path(sys.executable).with_name("tierkeep"), "export", run, f"--to={to}/", *flags]
    subprocess.run(command, check=True)
    if not (to / "adapter_config.json").exists():
        return LlamaForCausalLM.from_pretrained(to)
    return peft.PeftModel.from_pretrained(LlamaForCausalLM.from_pretrained(run.parent / "base"), to)


@pytest.mark.parametrize("shape", [(), (5,), (3, 4), (2, 1, 3, 2)])
def test_boxes_have_the_elements_of_a_flat_range(shape: tuple[int, ...]) -> None:
    tensor = torch.arange(math.prod(shape)).view(shape)
    for first, stop in itertools.combinations_with_replacement(range(tensor.numel() + 1), 2):
        found = []
        for offset, size in boxes(shape, first, stop):
            box = tuple(slice(at, at + length) for at, length in zip(offset, size, strict=True))
            found += tensor[box].flatten().tolist()
        assert found == list(range(first, stop))


@pytest.mark.parametrize(
    ("host", "names"),
    [
        pytest.param("trainer", ["zero3-lora"], id="quick"),
        pytest.param("trainer", list(VARIANTS), marks=pytest.mark.long, id="trainer"),
        pytest.param("accelerate", list(VARIANTS), marks=pytest.mark.long, id="accelerate"),
    ],
)
def test_resume_and_export_equal_an_undisturbed_job(
    root: Path, host: str, names: list[str]
) -> None:
    common = {"host": host} | ({"config": {}} if host == "accelerate" else {})
    starts = ({"name": "plain"}, {"stop": 3}, {})
    jobs = [{"name": name, **VARIANTS[name], **common, **one} for name in names for one in starts]
    results = train(root, *jobs)
    for name, plain, ours in zip(names, results[::3], results[2::3], strict=True):
        assert_resumed(ours, plain, 2)
        model = exported(root / name)
        for key, param in model.named_parameters():
            assert plain["weights"][key].equal(param.to(plain["weights"][key].dtype)), (name, key)


@pytest.mark.long
def test_killed_job_resumes_on_fewer_ranks_and_merges_its_adapter(root: Path) -> None:
    jobs = [{"name": name, **VARIANTS[name]} for name in ("zero2-bf16", "zero3", "zero3-lora")]
    plain = train(
        root, *({**job, "name": "plain"} for job in jobs), {**jobs[1], "stop": 5, "kill": True}
    )
    for ours, expected, step in zip(train(root, *jobs), plain, (0, 4, 0), strict=True):
        assert_resumed(ours, expected, step)
    for ours, expected in zip(train(root, *jobs, ranks=1), plain, strict=True):
        (resharded,) = ours["warnings"]
        assert "was saved by 2 ranks" in resharded
        ours["warnings"].clear()
        assert_resumed(ours, expected, 6)
    merged = exported(root / "zero3-lora").merge_and_unload().state_dict()
    torch.testing.assert_close(exported(root / "zero3-lora", "--merge").state_dict(), merged)
    LlamaForCausalLM(LlamaConfig.from_pretrained(root / "base")).save_pretrained(root / "base")
    assert "load the same base model" in train(root, jobs[2])[0]["error"]


@pytest.mark.long
def test_own_checkpoints_and_a_lost_best_model(root: Path) -> None:
    own = {"name": "own", "stage": 2, "config": SCHEDULER, "arguments": OWN_SAVES}
    worst_loss = {"metric_for_best_model": "loss", "greater_is_better": True, "eval_steps": 3}
    arguments = {
        "eval_strategy": "steps",
        "load_best_model_at_end": True,
        **worst_loss,
        **OWN_SAVES,
    }
    best = [{"name": f"best{stage}", "stage": stage, "arguments": arguments} for stage in (2, 3)]
    plain = [{**job, "name": "plain"} for job in best]
    expected = train(root, *plain, {**own, "stop": 4}, *({**job, "stop": 5} for job in best))
    for job in best:
        shutil.rmtree(root / f"{job['name']}-out")
    *found, from_own = train(root, *best, own)
    assert [step for step, _ in from_own["steps"]] == [4, 5, 6]
    for ours, theirs in zip(found, expected[:2], strict=True):
        assert_resumed(ours, theirs, 4)


@pytest.mark.long
@pytest.mark.parametrize("host", ["trainer", "accelerate"])
def test_changed_job_gets_advice_that_works(root: Path, host: str) -> None:
    job = {"name": "run", "host": host, "stage": 2, "stop": 3}
    first, old_rate, new_rate, gone_back, refused, changed, one_saver, initialised = train(
        root,
        job,
        {**job, "lr": 0.02},
        {**job, "lr": 0.02, "restore": {"exclude": ["optimizer/param_groups/*/lr"]}},
        {**job, "lr": 0.02, "restore": {"rollback_to": 2}},
        {**job, "stage": 3},
        {**job, "stage": 3, "stop": 0, "restore": {"exclude": ["optimizer"]}},
        {**job, "name": "one", "options": {"ranks": [0]}},
        {
            **job,
            "name": "new",
            "stage": 3,
            "stop": 0,
            "lr": 0.0,
            "options": {"init_from": f"{root}/run"},
        },
    )
    assert "optimizer/param_groups/0/lr" in old_rate["warnings"][0]
    assert old_rate["steps"] == first["steps"][2:]
    assert new_rate["steps"] == [(3, 2 * first["steps"][2][1])]
    assert gone_back["steps"] == new_rate["steps"], gone_back.get("error")
    assert "ZeRO 2, and the job has ZeRO 3" in refused["error"]
    assert "exclude=['optimizer']) for one start" in refused["error"]
    assert changed["steps"][0][0] == 3
    assert "leave out ranks=" in one_saver["error"]
    torch.testing.assert_close(initialised["weights"], changed["weights"], rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.parametrize("host", ["trainer", "accelerate"])
def test_saver_of_the_script_finds_a_real_checkpoint(root: Path, host: str) -> None:
    job = {"name": "run", "host": host, "stage": 3, "has_saver": True}
    plain, _, ours = train(root, {**job, "name": "plain"}, {**job, "stop": 3}, job)
    assert_resumed(ours, plain, 0)  # The saver has kept the list of the earlier steps.
    assert not list(root.glob("run-out/*"))


@pytest.mark.long
@pytest.mark.parametrize("host", ["trainer", "accelerate"])
def test_apply_changes_gives_the_rates_of_the_new_script(root: Path, host: str) -> None:
    job = {"name": "run", "stage": 2, "host": host, "lr": 0.002}
    plain, _, applied, later = train(
        root,
        {**job, "name": "plain"},
        {**job, "lr": 0.01, "stop": 3},
        {**job, "stop": 5},
        job,
    )
    assert (applied["steps"], applied["warnings"]) == (plain["steps"][2:5], [])
    assert (later["steps"], later["warnings"]) == (plain["steps"][4:], [])
