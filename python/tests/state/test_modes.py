"""A resume continues with the modes of all layers. The reference is the script without tierkeep."""

from __future__ import annotations

import contextlib
import dataclasses
import random
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import tierkeep
from tierkeep._state.torch._trainable import Trainable

STEPS, EPOCH = 9, 3
PARTS = ("0", "0.1", "1", "1.2")


class Died(Exception):
    pass


@dataclasses.dataclass(frozen=True)
class Plan:
    has_loop: bool = True
    #: The model is created in eval mode.
    is_pretrained: bool = False
    #: When the script sets the modes: "before" or "after" the restore, or at the top of an "epoch".
    sets_modes: str = "before"
    #: The part that begins in eval mode.
    frozen: str | None = None
    #: Maps a step to the part that it switches, and to its new mode.
    switches: dict[int, tuple[str, bool]] = dataclasses.field(default_factory=dict)
    #: The part that is evaluated after each epoch, and at the end.
    evaluated: str | None = None
    #: Only a resumed start evaluates before its first step.
    evaluates_resume: bool = False


def plan_of(draw: random.Random) -> Plan:
    has_loop, sets_modes = draw.random() < 0.6, draw.choice(["before", "after", "epoch"])
    # Without a loop, nothing tells a call of the setup from one of the first step.
    steps = draw.sample(range(1, STEPS), 3 if has_loop or sets_modes != "after" else 0)
    return Plan(
        has_loop,
        # Otherwise it resembles a model that is in eval mode between all its updates.
        draw.random() < 0.5 and sets_modes != "epoch",
        sets_modes,
        draw.choice([None, *PARTS]),
        {step: (draw.choice(PARTS), draw.random() < 0.3) for step in steps},
        draw.choice([None, "", "", "1"]),
    )


class Script:
    def __init__(self, plan: Plan) -> None:
        torch.manual_seed(0)
        blocks = (nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout()) for _ in range(2))
        self.plan, self.model = plan, nn.Sequential(*blocks).train(not plan.is_pretrained)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1e-4)
        self.state = {"model": self.model, "optimizer": self.optimizer, "rng": tierkeep.Rng()}
        #: The layers that each step has trained in eval mode.
        self.seen: dict[int, list[str]] = {}
        self.set_modes("before")

    def set_modes(self, moment: str) -> None:
        if moment == self.plan.sets_modes:
            self.model.train()
            if self.plan.frozen:
                self.model.get_submodule(self.plan.frozen).eval()

    @contextlib.contextmanager
    def step(self, step: int, last: int) -> Any:
        """The block is where a manual loop saves, right after the evaluation."""
        plan, model = self.plan, self.model
        if step % EPOCH == 1:
            self.set_modes("epoch")
        if step in plan.switches:
            model.get_submodule(plan.switches[step][0]).train(plan.switches[step][1])
        self.seen[step] = [name for name, one in model.named_modules() if not one.training]
        model(torch.randn(4, 4)).sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        if plan.evaluated is not None and (step % EPOCH == 0 or step == last):
            model.get_submodule(plan.evaluated).eval()
        yield
        if step != last and not (plan.sets_modes == "epoch" and step % EPOCH == 0):
            for name, layer in model.named_modules():
                layer.training = name not in self.seen[step]

    def run(self, run: Path, last: int, dies: int = 0, **how: Any) -> dict[int, list[str]]:
        with contextlib.suppress(Died), tierkeep.Checkpointer(run, every=1) as ckpt:
            if self.plan.has_loop:
                steps: Any = ckpt.loop(self.state, last, **how)
            else:
                restored = ckpt.restore(self.state, **how)
                steps = range(restored.step + 1 if restored else 1, last + 1)
            self.set_modes("after")
            if self.plan.evaluates_resume and steps.start:
                self.model.eval()
            for step in steps:
                if step == dies:
                    raise Died
                with self.step(step, last):
                    if not self.plan.has_loop:
                        ckpt.step(step, self.state)
        return self.seen


def without_tierkeep(plan: Plan) -> dict[int, list[str]]:
    script = Script(plan)
    script.set_modes("after")
    for step in range(1, STEPS + 1):
        with script.step(step, STEPS):
            pass
    return script.seen


@pytest.mark.sample(20)
@pytest.mark.parametrize("seed", range(60))
def test_generated_script_trains_in_the_same_modes(run, caplog, seed):
    plan, seen = plan_of(draw := random.Random(seed)), {}
    for end in sorted(draw.sample(range(1, STEPS), 3)):
        # Either the job dies, or it finishes and is extended.
        seen |= Script(plan).run(run, *draw.choice([(STEPS, end + 1), (end,)]))
    seen |= Script(plan).run(run, STEPS)
    assert seen == without_tierkeep(plan), plan
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


def test_loop_undoes_an_evaluation_of_the_restored_model(run):
    plan = Plan(frozen="0.1", evaluates_resume=True)
    seen = Script(plan).run(run, STEPS, dies=3) | Script(plan).run(run, STEPS)
    assert seen == without_tierkeep(plan)


@pytest.mark.parametrize("has_loop", [False, True])
@pytest.mark.parametrize("dies", [0, 3])
def test_script_that_sets_up_other_modes_keeps_its_edit(run, has_loop, dies):
    Script(Plan(has_loop, frozen="0.1", switches={2: ("1.2", False)})).run(run, 4, dies)
    assert Script(Plan(has_loop, frozen="1.1")).run(run, 5)[5] == ["1.1", "1.2"]


def test_next_stage_keeps_the_modes_that_it_sets_after_its_restore(run):
    Script(Plan(is_pretrained=True, sets_modes="after")).run(run, 2)
    stage = Plan(is_pretrained=True, sets_modes="after", frozen="0.1")
    assert Script(stage).run(run, 3) == {3: ["0.1"]}


def test_excluded_layer_keeps_its_mode(run):
    Script(Plan(switches={1: ("0.1", False), 2: ("1.1", False)})).run(run, 2)
    assert Script(Plan()).run(run, 3, exclude=["model/0.*"]) == {3: ["1.1"]}


def test_model_that_is_in_eval_mode_between_its_updates_resumes_in_it(run):
    for step in (1, 2):
        script = Script(Plan(is_pretrained=True, sets_modes="epoch", evaluated=""))
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore(script.state)
            assert not script.model.training
            with script.step(1, 1):
                ckpt.save(step, script.state)


@pytest.mark.parametrize(("part", "in_eval_mode"), [("0.1", ["0.1"]), ("", [])])
def test_state_without_an_optimizer_gets_its_modes_but_no_evaluation(run, part, in_eval_mode):
    saved, model = Script(Plan()).model, Script(Plan()).model
    saved.get_submodule(part).eval()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"model": saved})
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": model})
    assert [name for name, one in model.named_modules() if not one.training] == in_eval_mode


@pytest.mark.parametrize(("sets_modes", "in_eval_mode"), [("before", ["0.1"]), ("after", [])])
def test_modes_of_release_0_4_are_set_by_the_restore(run, monkeypatch, sets_modes, in_eval_mode):
    plan = Plan(sets_modes=sets_modes)
    with monkeypatch.context() as earlier_release:
        record = {"switched": {"model/0.1.training": False}}
        earlier_release.setattr(Trainable, "changes", lambda self, state: record)
        Script(plan).run(run, 2)
    for step in (3, 4):
        assert Script(plan).run(run, step) == {step: in_eval_mode}
