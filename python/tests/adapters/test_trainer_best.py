"""The Trainer's best model survives kills and the loss of `output_dir`."""

import contextlib
import math
import os
import random
import shutil
import textwrap

import pytest
from exports import export
from processes import ended, start
from safetensors.torch import load_file
from same import fingerprint
from test_transformers import RANKS, Killed, make, parse_report
from transformers import TrainerCallback
from versions import needs

import tierkeep
from tierkeep.transformers import CheckpointCallback

pytestmark = pytest.mark.slow

SCORE = {"keep_best": 2, "metric": "score", "mode": "max"}
LOADS_BEST = {"load_best_model_at_end": True, "save_strategy": "steps", "save_steps": 2}
NAMES_BEST = needs("transformers", "5", 'a best checkpoint with save_strategy="best"')
SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 40))]


def weights(tensors):
    return fingerprint(dict(sorted(tensors.items())))


class Watch(TrainerCallback):
    """Notes the weights of each evaluation. Dies at `kill`, an event and a step."""

    def __init__(self, kill=None):
        self.kill, self.evaluated = kill, {}

    def on_evaluate(self, args, state, control, model, **more):
        self.evaluated[state.global_step] = weights(model.state_dict())
        self.reach("evaluate", state)

    def on_save(self, args, state, control, **more):
        self.reach("save", state)

    def on_step_end(self, args, state, control, **more):
        self.reach("step", state)

    def reach(self, event, state):
        if self.kill == (event, state.global_step):
            raise Killed


def job(keeper, out, scores, watch=None, **options):
    options |= {"metric_for_best_model": "score", "num_train_epochs": 2}
    trainer = make(out, 0, watch or Watch(), **options)
    trainer.compute_metrics = lambda _: {"score": scores[trainer.state.global_step]}
    try:
        with contextlib.suppress(Killed):
            trainer.train(resume_from_checkpoint=keeper and keeper.newest(trainer))
    finally:
        if keeper and keeper.ckpt:
            keeper.ckpt.close()
    return trainer


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_job_ends_with_the_best_model_without_its_output_dir(run, tmp_path, caplog, seed):
    pick, out = random.Random(seed), tmp_path / "out"
    scores = [pick.choice([1, 2, 3, math.nan]) for _ in range(11)]
    strategy, best = [("steps", 4), ("epoch", 5), ("steps", 10), ("steps", 2)][seed % 4]
    scores[best], scores[10] = 4, 4
    options = LOADS_BEST | {"eval_strategy": strategy, "save_strategy": strategy}
    options["save_total_limit"] = pick.choice([None, 1])
    expected = weights(job(None, tmp_path / "plain", scores, **options).model.state_dict())
    every = pick.choice([1, 3, 100, "auto"])
    for kill in ((pick.choice(["evaluate", "save"]), best), ("step", 8), None, None):
        keeper = CheckpointCallback(run, every=every, keep_last=1, trainable_only=seed % 3 == 2)
        trainer = job(keeper, out, scores, Watch(kill), **options)
        if kill is None:
            file = f"{trainer.state.best_model_checkpoint}/model.safetensors"
            assert weights(trainer.model.state_dict()) == expected == weights(load_file(file))
        if kill != ("save", best) and (kill is None or pick.random() < 0.7):
            shutil.rmtree(out, ignore_errors=True)
    assert "keep_best" not in caplog.text
    advice = export(run, tmp_path / "last.pt").stderr
    assert (f"--step {best} exports it" in advice) == (best != 10)


@pytest.mark.parametrize("seed", SEEDS[1:20])
def test_keep_best_keeps_the_weights_that_were_evaluated(run, tmp_path, caplog, seed):
    pick = random.Random(seed)
    scores, every = pick.sample(range(100), 11), pick.choice([1, 3, 100, "auto"])
    scores[pick.choice([2, 4, 6])] = math.nan
    job(None, tmp_path, scores, plain := Watch())
    finite = (step for step in plain.evaluated if not math.isnan(scores[step]))
    best = sorted(finite, key=scores.__getitem__)[-2:]
    for kill in (("evaluate", pick.choice(best)), None):
        keeper = CheckpointCallback(run, every=every, keep_last=1, **SCORE)
        job(keeper, tmp_path, scores, Watch(kill))
    kept = {it.step: weights(tierkeep.load(run, it.step)["model"]) for it in tierkeep.steps(run)}
    assert kept == {step: plain.evaluated[step] for step in (*best, 10)}


@pytest.mark.parametrize("way", ["misspelt keep_best", "before tierkeep", "too large"])
def test_best_model_that_keep_best_has_not_ranked(run, tmp_path, caplog, monkeypatch, way):
    def train(kill=None, is_kept=True):
        own = SCORE | {"metric": "scor"} if way == "misspelt keep_best" else {}
        keeper = CheckpointCallback(run, every=1, **own) if is_kept else None
        trainer = job(keeper, tmp_path / "out", range(11, 0, -1), Watch(kill), **LOADS_BEST)
        return weights(trainer.model.state_dict())

    expected = train(is_kept=False)
    shutil.rmtree(tmp_path / "out")
    if way == "too large":
        monkeypatch.setattr("tierkeep._job.best_model._FILE_BYTES_MAX", 100)
    train(("step", 5), is_kept=way == "misspelt keep_best")
    assert ("'eval_score'" in caplog.text) == (way == "misspelt keep_best")
    train(("step", 5))
    shutil.rmtree(tmp_path / "out")
    if way == "too large":
        assert caplog.text.count("no room for the model") == 1
        with pytest.raises(tierkeep.CheckpointNotFoundError, match="has not kept step 2"):
            train()
    else:
        assert train() == expected
    if way == "before tierkeep":
        assert "the file of a best model" in export(run, tmp_path / "4.pt", "--step=4").stderr


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "options", [LOADS_BEST, pytest.param({"save_strategy": "best"}, marks=NAMES_BEST)]
)
def test_best_model_survives_another_job_in_its_output_dir(run, tmp_path, options):
    scores, out, watch = range(11, 0, -1), tmp_path / "out", Watch(("step", 9))
    job(CheckpointCallback(run, every=1), out, scores, watch, **options)
    job(None, out, scores, Watch(("step", 3)), weight_decay=0.9, **options)
    trainer = job(CheckpointCallback(run, every=1), out, scores, save_total_limit=1, **options)
    best = trainer.model.state_dict() if options is LOADS_BEST else tierkeep.load(run, 2)["model"]
    assert weights(best) == watch.evaluated[2]
    assert any(out.glob("*replaced*")) == (options is LOADS_BEST)


def test_final_model_has_the_work_of_a_later_callback_at_each_epochs_end(run, tmp_path):
    def train(keeper, kill=None):
        class Shrinks(TrainerCallback):
            def on_epoch_end(self, args, state, control, model, **more):
                trainer.evaluate(metric_key_prefix="train")
                next(model.parameters()).data *= 0.5

        trainer = make(tmp_path, 0, Watch(kill), num_train_epochs=2, save_strategy="no")
        path = keeper and keeper.newest(trainer)
        trainer.add_callback(Shrinks())
        with contextlib.suppress(Killed):
            trainer.train(resume_from_checkpoint=path)
        if keeper and keeper.ckpt:
            keeper.ckpt.close()
        return weights(trainer.model.state_dict())

    ends = [train(CheckpointCallback(run, every=5), kill) for kill in (("step", 7), None, None)]
    assert ends[1:] == [train(None)] * 2


@pytest.mark.sample(1)
@pytest.mark.parametrize("damage", [os.remove, lambda file: os.truncate(file, 100)])
def test_damaged_best_model_comes_from_the_run(run, tmp_path, damage):
    scores, watch = range(11, 0, -1), Watch(("step", 9))
    job(CheckpointCallback(run, every=1), tmp_path, scores, watch, **LOADS_BEST)
    damage(tmp_path / "checkpoint-2/model.safetensors")
    trainer = job(CheckpointCallback(run, every=1), tmp_path, scores, **LOADS_BEST)
    assert weights(trainer.model.state_dict()) == watch.evaluated[2]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
def test_two_ranks_end_with_the_best_model_without_output_dir(run, kind):
    evaluates = """eval_dataset=data(4), compute_metrics=lambda _: {
        "score": trainer.args.process_index - abs(trainer.state.global_step - 4)}, train_dataset"""
    best = LOADS_BEST | {"eval_strategy": "steps", "metric_for_best_model": "score"}
    script = RANKS.replace("train_dataset", evaluates).replace('save_strategy="no"', f"**{best}")
    script = script.replace("every=1", "every=3").replace(
        'run + "-out"', 'f"{run}-{len(callbacks)}"'
    )
    blends = """
def blend(self, inherited=Trainer._load_best_model):
    last = next(self.model.parameters()).detach().clone()
    inherited(self)
    next(self.model.parameters()).detach().add_(last)
Trainer._load_best_model = blend
"""
    script = f"from transformers import Trainer{blends}{textwrap.dedent(script)}"
    reports = []
    for stop in (9, 0):
        results = [ended(rank) for rank in start(2, script, run, stop, kind)]
        assert [code for code, *_ in results] == [-9 if stop else 0] * 2, results
        reports.append([parse_report(out)["net"] for _, out, _ in results])
        shutil.rmtree(f"{run}-2")
    assert reports[0] == reports[1]
