"""A resume continues what `state_dict()` omits: master weights, inner optimizers, which parameters
train, modes, and pruning masks. The reference is the same script without tierkeep.
"""

from __future__ import annotations

import dataclasses
import random
from pathlib import Path
from typing import Any

import pytest
import torch
from inner_optimizer import Wrapper
from processes import ended, start
from torch import nn
from torch.nn.utils import prune

import tierkeep
from tierkeep._state.torch._reach import Reach
from tierkeep._state.torch._trainable import Trainable
from tierkeep.torch import training_state

STEPS = 8
SHARING = ("nothing", "groups", "list", "state")
FORMS = ("dict", "list", "dataclass", "training_state", "training_state at each step")


@dataclasses.dataclass(frozen=True)
class Plan:
    """The numbers are the steps at whose start the script does this. 0 means never."""

    form: str = "dict"
    has_masters: bool = False
    shares: str | None = None
    frozen: int | None = None
    unfreezes: int = 0
    adds_group: bool = False
    freezes: int = 0
    prunes: tuple[int, ...] = ()
    lr: float = 0.05
    #: The layer that the setup prunes, and the step that makes this permanent.
    pruned: int | None = None
    removes_mask: int = 0
    #: The model is created in eval mode, and switched after the restore.
    is_pretrained: bool = False
    #: The last save of each start is made in eval mode, and each step sets the modes.
    evaluates: bool = False


def plan_of(draw: random.Random) -> Plan:
    form, shares = draw.choice(FORMS), draw.choice([None, None, *SHARING])
    has_masters = "training_state" not in form and draw.random() < 0.4
    unfreezes, freezes = (draw.choice([0, draw.randint(2, STEPS)]) for _ in range(2))
    adds_group = not has_masters and shares is None and draw.random() < 0.7
    prunes = () if has_masters else tuple(draw.sample(range(1, STEPS + 1), draw.choice([0, 1, 3])))
    plan = Plan(form, has_masters, shares, 0, unfreezes, adds_group, freezes, prunes)
    if not has_masters and draw.random() < 0.6:
        plan = dataclasses.replace(plan, pruned=1, removes_mask=draw.randint(0, STEPS))
    is_pretrained, evaluates = (draw.random() < 0.25 for _ in range(2))
    return dataclasses.replace(plan, is_pretrained=is_pretrained, evaluates=evaluates)


class Layer(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 4)
        self.after = nn.Sequential(nn.BatchNorm1d(4, affine=False), nn.Dropout(0.1))

    def forward(self, rows: Any) -> Any:
        return self.after(super().forward(rows))


class Script:
    def __init__(self, plan: Plan, seed: int = 0) -> None:
        torch.manual_seed(seed)
        self.plan, self.model = plan, nn.Sequential(*(Layer() for _ in range(3)))
        self.model.train(not plan.is_pretrained)
        if plan.pruned is not None:
            prune.l1_unstructured(self.model[plan.pruned], "weight", 0.2)
        if plan.frozen is not None:
            self.model[plan.frozen].requires_grad_(False)
        self.params = [p for p in self.model.parameters() if p.requires_grad or not plan.adds_group]
        self.masters = []
        if plan.has_masters:
            self.model.bfloat16()
            self.masters = [param.detach().float() for param in self.params]
        trained = self.masters or self.params
        self.optimizer = (
            Wrapper(trained, plan.shares, plan.lr) if plan.shares else torch.optim.Adam(trained)
        )
        self._state: Any = None

    def state(self) -> Any:
        parts = {"model": self.model, "optimizer": self.optimizer}
        if self._state is None or self.plan.form == "training_state at each step":
            if "training_state" in self.plan.form:
                self._state = training_state(*parts.values())
            elif self.plan.form == "dataclass":
                self._state = dataclasses.make_dataclass("State", list(parts))(**parts)
            else:
                self._state = parts if self.plan.form == "dict" else list(parts.values())
        return self._state

    def train(self, step: int) -> None:
        plan, model = self.plan, self.model
        if step == plan.unfreezes:
            model[0].requires_grad_(True)
            if plan.adds_group:
                self.optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.02})
        if step == plan.freezes:
            model[1].requires_grad_(False).eval()
        if plan.is_pretrained or plan.evaluates:
            model.train()[1].train(model[1].bias.requires_grad)
        if step == plan.removes_mask:
            prune.remove(model[1], "weight")
        if step in plan.prunes:
            prune.l1_unstructured(model[0], "weight", 0.2)
            prune.l1_unstructured(model[2], "weight", 0.2)
        for group in self.optimizer.param_groups:
            group["lr"] *= 0.9
        torch.manual_seed(step)
        model.zero_grad()
        model(torch.randn(8, 4).to(model[1].bias.dtype)).square().mean().backward()
        for master, param in zip(self.masters, self.params, strict=False):
            master.grad = None if param.grad is None else param.grad.float()
        self.optimizer.step()
        for master, param in zip(self.masters, self.params, strict=False):
            param.data.copy_(master)

    def run(self, run: Path, last: int, **how: Any) -> Script:
        with tierkeep.Checkpointer(run, every=3, check_state=False) as ckpt:
            restored = ckpt.restore(self.state(), **how)
            for step in range(restored.step + 1 if restored else 1, last + 1):
                self.train(step)
                if step == last:
                    if self.plan.evaluates:
                        self.model.eval()
                    ckpt.save(step, self.state())
                else:
                    ckpt.step(step, self.state())
        return self

    def result(self) -> Any:
        weights = {name: one.tolist() for name, one in self.model.state_dict().items()}
        return weights, self.trains()

    def trains(self) -> list[bool]:
        return [layer.bias.requires_grad for layer in self.model]


def without_tierkeep(plan: Plan) -> Any:
    script = Script(plan)
    for step in range(1, STEPS + 1):
        script.train(step)
    return script.result()


@pytest.mark.sample(12)
@pytest.mark.parametrize("seed", range(24))
def test_generated_script_ends_as_without_tierkeep(run, caplog, seed):
    plan = plan_of(draw := random.Random(seed))
    for number, last in enumerate([*sorted(draw.sample(range(1, STEPS), 2)), STEPS]):
        script = Script(plan, seed=number).run(run, last)
    assert script.result() == without_tierkeep(plan), plan
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize(("before", "after"), [FORMS[::3], FORMS[3::-3]])
def test_parts_follow_a_switch_between_a_dict_and_training_state(run, before, after):
    plan = Plan(before, frozen=0, unfreezes=2, adds_group=True, prunes=(3, 5))
    Script(plan).run(run, 4)
    script = Script(dataclasses.replace(plan, form=after), seed=1).run(run, STEPS)
    assert script.result() == without_tierkeep(plan)


def test_script_that_freezes_other_layers_keeps_its_edit(run):
    Script(Plan(frozen=0, freezes=2)).run(run, 3)
    assert Script(Plan(frozen=2)).run(run, 4).trains() == [True, False, False]
    assert Script(Plan()).run(run, 5).trains() == [True, False, True]


def test_modes_resume_under_a_new_wrapper(run):
    Script(Plan(freezes=2)).run(run, 3)
    script = Script(Plan())
    script.state()["model"] = nn.ModuleDict({"module": script.model})
    assert [layer.training for layer in script.run(run, 3).model] == [True, False, True]


def test_layer_without_a_mode_resumes(run):
    for last in (2, 3):
        script = Script(Plan(freezes=2))
        script.state()["teacher"] = teacher = nn.Identity()
        del teacher.training  # As `torch.jit.freeze` does.
        script.run(run, last)
    assert not script.model[1].training


def test_script_that_adds_pruning_keeps_its_edit(run):
    Script(Plan(pruned=1, removes_mask=2)).run(run, 3)
    script = Script(Plan(pruned=1))
    prune.l1_unstructured(script.model[2], "weight", 0.5)
    with pytest.raises(tierkeep.MismatchError, match=r"2\.weight_mask"):
        script.run(run, 4)
    assert [prune.is_pruned(layer) for layer in script.model] == [False, True, True]
    script.run(run, 3, strict=False)
    assert [prune.is_pruned(layer) for layer in script.model] == [False, False, True]


def test_layer_that_the_first_step_of_a_loop_freezes_stays_frozen(run):
    for total in (1, 2):
        script = Script(Plan(freezes=1))
        with tierkeep.Checkpointer(run, check_state=False) as ckpt:
            for step in ckpt.loop(script.state(), total):
                script.train(step)
    assert script.trains() == [True, False, True]


def test_script_that_freezes_after_its_restore_keeps_its_edit(run):
    for step, frozen in enumerate([0, 0, 1], start=1):
        script = Script(Plan())
        with tierkeep.Checkpointer(run, check_state=False) as ckpt:
            ckpt.restore(script.state())
            script.model[frozen].requires_grad_(False)
            script.train(step)
            ckpt.save(step, script.state())
    assert script.trains() == [True, False, True]


def test_model_that_was_frozen_for_its_last_save_trains_on(run):
    script = Script(Plan(frozen=0, unfreezes=2))
    with tierkeep.Checkpointer(run, check_state=False) as ckpt:
        for step in ckpt.loop(script.state(), 3):
            script.train(step)
        script.model.requires_grad_(False)
        ckpt.save(4, script.state())
    assert Script(script.plan).run(run, 5).trains() == [True, True, True]


def test_reader_gets_the_masks_and_stays_frozen(run):
    saved = Script(Plan(frozen=0, unfreezes=2, prunes=(2,))).run(run, 3).model
    model = Script(Plan(), seed=1).model.requires_grad_(False)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": model}, include=["model"], read_only=True)
    assert torch.equal(model[0].weight, saved[0].weight_orig * saved[0].weight_mask)
    assert not any(param.requires_grad for param in model.parameters())


def test_refused_restore_leaves_no_mask_and_no_group(run):
    plan = Plan(frozen=0, unfreezes=2, adds_group=True, prunes=(2,))
    Script(plan).run(run, 3)
    script = Script(plan, seed=1)
    before = list(script.result()[0].items()), script.trains()
    with tierkeep.Checkpointer(run) as ckpt, pytest.raises(tierkeep.MismatchError, match="more"):
        ckpt.restore({**script.state(), "more": torch.ones(1)})
    assert (list(script.result()[0].items()), script.trains()) == before
    assert len(script.optimizer.param_groups) == 1
    assert not prune.is_pruned(script.model)


def test_excluded_optimizer_still_gets_its_master_weights(run):
    plan = Plan(has_masters=True, shares="groups")
    saved = Script(plan).run(run, 3)
    script = Script(plan, seed=1).run(run, 3, exclude=["optimizer"])
    assert all(map(torch.equal, script.masters, saved.masters))
    assert not script.optimizer.inner.state
    script = Script(plan, seed=1).run(run, 3, exclude=["optimizer", "model"])
    assert all(map(torch.equal, script.masters, Script(plan, seed=1).masters))


@pytest.mark.parametrize("copies", [False, True])
def test_old_masters_do_not_replace_the_weights_of_init_from(run, tmp_path, copies):
    plain, script = (Script(Plan(has_masters=True), seed) for seed in range(2))
    torch.save(plain.model.state_dict(), base := tmp_path / "base.pt")
    with tierkeep.Checkpointer(run, init_from=base, check_state=False) as ckpt:
        ckpt.restore(script.state())
        if not copies:
            with pytest.raises(tierkeep.InvalidError, match="copy the model's parameters"):
                script.optimizer.step()
        for master, param in zip(script.masters, script.params, strict=True):
            master.copy_(param.detach())
        for step in (1, 2):
            script.train(step)
            plain.train(step)
    assert script.result() == plain.result()


@pytest.mark.slow
def test_ddp_that_is_created_after_the_restore_averages_layers_that_were_frozen(run):
    script = """
        import sys, torch, tierkeep
        torch.distributed.init_process_group("gloo")
        def train(steps_of):
            torch.manual_seed(0)
            model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
            optimizer = torch.optim.Adam(model.parameters())
            steps = steps_of({"model": model, "optimizer": optimizer})
            ddp = torch.nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
            for step in steps:
                if step in (1, 4):
                    model[0].requires_grad_(step == 4)
                batch = torch.full((4,), step + torch.distributed.get_rank() * 3.0)
                ddp(batch).square().sum().backward()
                optimizer.step()
                optimizer.zero_grad()
            return model[0].weight.tolist()
        for total in (2, 6):
            with tierkeep.Checkpointer(sys.argv[1]) as ckpt:
                resumed = train(lambda state: ckpt.loop(state, total))
        assert resumed == train(lambda state: range(1, 7))
        torch.distributed.destroy_process_group()
    """
    results = [ended(rank) for rank in start(2, script, run)]
    assert [code for code, _, _ in results] == [0, 0], results


def test_new_learning_rate_applies_to_an_inner_optimizer(run):
    Script(Plan(shares="nothing")).run(run, 2)
    inner = Script(Plan(shares="nothing", lr=0.5)).run(run, 2).optimizer.inner
    assert inner.param_groups[0]["lr"] == 0.5
    assert inner.state


def test_inner_optimizer_that_is_created_later_does_not_fail_the_restore(run, caplog):
    Script(Plan(shares="groups")).run(run, 2)
    script = Script(Plan(shares="groups"))
    del script.optimizer.inner, script.optimizer.everyone
    script.run(run, 2)
    assert "left out optimizer/tierkeep_inner/inner" in caplog.text


def test_checkpoint_without_the_parts_resumes_without_them(run, monkeypatch, caplog):
    plan = Plan(has_masters=True, shares="groups", frozen=0, unfreezes=2)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Reach, "added_to", lambda self, state: state)
        earlier_release.setattr(Trainable, "changes", lambda self, state: {})
        saved = Script(plan).run(run, 3)
    script = Script(plan, seed=1).run(run, 3)
    assert script.result() == (saved.result()[0], [False, True, True])
    assert all(map(torch.equal, script.masters, Script(plan, seed=1).masters))
    assert "left out" not in caplog.text


class Holder:
    def __init__(self, held: Any) -> None:
        self.held = held

    def state_dict(self) -> Any:
        return self.held.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self.held.load_state_dict(state)


class Delegating(Wrapper):
    def state_dict(self) -> Any:
        return self.inner.state_dict()


def test_nothing_is_added_that_the_state_has_or_that_is_frozen(run):
    model, teacher = nn.Linear(4, 4), nn.Linear(4, 4).requires_grad_(False)
    plain = torch.optim.Adam([*model.parameters(), *teacher.parameters()])
    delegating, outer = Delegating(model.parameters()), Wrapper(model.parameters())
    delegating.teacher = teacher
    states = [
        {"model": model, "optimizer": plain},
        {"model": model.state_dict(), "optimizer": plain},
        {"model": Holder(model), "optimizer": plain},
        {"model": model, "optimizer": delegating},
        {"model": model, "optimizer": outer, "inner": outer.inner},
        {"model": model, "optimizer": Wrapper(model.parameters(), "state")},
    ]
    model(torch.ones(4)).sum().backward()
    with tierkeep.Checkpointer(run, check_state=False) as ckpt:
        for step, state in enumerate(states, start=1):
            state["optimizer"].step()
            ckpt.save(step, state).wait("disk")
            assert list(tierkeep.load(run, step)["optimizer"]) == ["state", "param_groups"], step


def test_parameters_outside_the_state_cause_no_warning(run, caplog):
    model, loss = nn.Linear(4, 4), nn.Linear(2, 3)
    optimizer = torch.optim.Adam([*model.parameters(), *loss.parameters()])
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"model": model, "optimizer": optimizer})
    assert "lacks" not in caplog.text
    assert torch.equal(tierkeep.load(run)["optimizer"]["tierkeep_params"][2], loss.weight)


def test_object_that_only_resembles_an_optimizer_gets_its_master_weights(run):
    scripts = [Script(Plan(has_masters=True), seed) for seed in range(2)]
    for script in scripts:
        holder = script.state()["optimizer"] = Holder(script.optimizer)
        holder.param_groups = script.optimizer.param_groups
        script.run(run, 3)
    assert all(map(torch.equal, *(script.masters for script in scripts)))


def test_loaded_state_fits_the_objects_of_torch(run):
    saved = Script(Plan(has_masters=True)).run(run, 2)
    loaded, script = tierkeep.load(run), Script(saved.plan, seed=1)
    assert list(loaded) == ["model", "optimizer"]
    script.model.load_state_dict(loaded["model"])
    script.optimizer.load_state_dict(loaded["optimizer"])
    assert all(map(torch.equal, loaded["optimizer"]["tierkeep_params"].values(), saved.masters))
