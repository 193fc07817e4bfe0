"""Random histories of a run through the Python API, with real kills, against a plain model.

`TIERKEEP_MODEL_CASES` is the number of histories. core/tests/model has the same for several ranks.
"""

import os
import pickle
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from polling import until
from shared_memory import RAM_PARENT

import tierkeep

pytestmark = pytest.mark.slow

#: Calls methods of a Checkpointer as its input says.
TRAINER = """
import pickle, sys, numpy as np, tierkeep
state = {"weights": np.zeros(1000), "content": None}
while True:
    name, arguments, options = pickle.load(sys.stdin.buffer)
    if name == "start":
        ckpt = tierkeep.Checkpointer(sys.argv[1], ram_dir=sys.argv[2], agent=False, **options)
        found = ckpt.restore(state, **arguments)
        answer = found and (found.step, state["content"], set(state["weights"]))
    elif name == "save":
        step, state["content"], level = arguments
        state["weights"][:] = state["content"]
        ckpt.save(step, state).wait(level)
        answer = None
    else:
        answer = getattr(ckpt, name)(*arguments)
    pickle.dump(answer, sys.stdout.buffer)
    sys.stdout.flush()
"""

OPTIONS = st.fixed_dictionaries(
    {
        "disk_every": st.integers(1, 3),
        "keep_last": st.integers(1, 3),
        "keep_every": st.sampled_from([0, 6]),
    }
)
#: "cell" makes a new Checkpointer in the same process, and leaves the old one open.
ENDS = st.sampled_from(["close", "cell", "kill", "reboot"])


class Run(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.run = Path(tempfile.mkdtemp()) / "run"
        self.ram = tempfile.mkdtemp(prefix="tierkeep-test-", dir=RAM_PARENT)
        self.trainer = None
        # The model: the content of each step, and the steps that are on disk or pinned.
        self.contents, self.on_disk, self.pinned = {}, set(), set()
        self.saves = 0

    def teardown(self):
        self.kill()
        shutil.rmtree(self.run.parent)
        shutil.rmtree(self.ram, ignore_errors=True)

    # -- the real job ------------------------------------------------------------------------

    def call(self, name, arguments=(), **options):
        if self.trainer is None:
            command = [sys.executable, "-c", TRAINER, self.run, self.ram]
            self.trainer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        pickle.dump((name, arguments, options), self.trainer.stdin)
        self.trainer.stdin.flush()
        return pickle.load(self.trainer.stdout)

    def kill(self):
        if self.trainer is not None:
            with self.trainer:
                self.trainer.kill()
        self.trainer = None

    def end(self, how):
        if how == "close":
            self.call("close")
            if self.contents and max(self.contents) not in self.on_disk:
                self.write(max(self.contents))
        elif how != "cell":
            self.kill()
        if how == "reboot":
            shutil.rmtree(self.ram, ignore_errors=True)
            self.keep(self.on_disk)

    def start(self, options, fresh=False, **request):
        if self.contents and os.path.exists(self.ram) and not self.options["keep_every"]:
            # A new keep_every may rescue a deleted step from a slot, and the model has no slots.
            options = {**options, "keep_every": 0}
        self.options, step = options, max(self.contents, default=None)
        expected = step and (step, self.contents[step], {self.contents[step]})
        assert self.call("start", request, fresh=fresh, **options) == expected
        if step and step not in self.on_disk:
            self.write(step)

    # -- the model ---------------------------------------------------------------------------

    def keep(self, steps):
        self.contents = {step: self.contents[step] for step in self.contents if step in steps}
        self.on_disk, self.pinned = self.on_disk & set(steps), self.pinned & set(steps)

    def write(self, newest):
        """A new step on disk lets retention delete older ones."""
        self.on_disk.add(newest)
        every, last = map(self.options.get, ("disk_every", "keep_last"))
        counted = sorted(step for step in self.on_disk if step == newest or step % every == 0)
        kept = self.options["keep_every"]
        multiples = {step for step in self.contents if kept and step % kept == 0}
        self.keep({*counted[-last:], *multiples, *self.pinned})

    def some_step(self, data):
        return data.draw(st.sampled_from(sorted(self.on_disk)))

    # -- what happens ------------------------------------------------------------------------

    @initialize(options=OPTIONS)
    def begin(self, options):
        self.start(options)

    @rule(strides=st.lists(st.integers(1, 2), min_size=1, max_size=4))
    def save(self, strides):
        for stride in strides:
            step, self.saves = max(self.contents, default=0) + stride, self.saves + 1
            intervals = (self.options["disk_every"], self.options["keep_every"])
            is_due = any(every and step % every == 0 for every in intervals)
            self.call("save", (step, self.saves, "disk" if is_due else "ram"))
            self.keep(self.on_disk)
            self.contents[step] = self.saves
            if is_due:
                self.write(step)

    @precondition(lambda self: self.on_disk)
    @rule(data=st.data(), pins=st.booleans())
    def pin(self, data, pins):
        step = self.some_step(data)
        self.call("pin" if pins else "unpin", (step,))
        self.pinned = self.pinned | {step} if pins else self.pinned - {step}
        if not pins:
            # Retention of the last save may still run, and see this or not. The next one sees it.
            every = self.options["disk_every"]
            self.save([every - max(self.contents) % every])

    @rule(how=ENDS, options=OPTIONS)
    def restart(self, how, options):
        self.end(how)
        self.start(options)

    @precondition(lambda self: self.on_disk)
    @rule(how=ENDS, options=OPTIONS, data=st.data())
    def roll_back(self, how, options, data):
        self.end(how)
        step = self.some_step(data)
        self.keep(range(step + 1))
        self.start(options, step=step, rollback=True)

    @precondition(lambda self: len(self.on_disk) > 2)
    @rule(how=ENDS, options=OPTIONS)
    def start_over(self, how, options):
        self.end(how)
        self.keep(())
        self.start(options, fresh=True)

    @invariant()
    def the_run_has_the_models_steps(self):
        def on_disk():
            steps = tierkeep.steps(self.run, ram_dir=self.ram)
            return {info.step for info in steps if info.in_lineage and info.sealed}

        # The trainer seals and deletes in the background.
        until(
            lambda: on_disk() == self.on_disk,
            lambda: f"steps {self.on_disk} on disk, which has {on_disk()}",
            within=10,
            pause=0.002,
        )
        for step, content in self.contents.items():
            found = tierkeep.load(self.run, step, ram_dir=self.ram)
            assert found["content"] == content and np.all(found["weights"] == content)


def test_random_operation_sequences_match_the_reference_model():
    cases = int(os.environ.get("TIERKEEP_MODEL_CASES", "3"))
    how = settings(
        max_examples=cases,
        stateful_step_count=15,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(Run, settings=how)
