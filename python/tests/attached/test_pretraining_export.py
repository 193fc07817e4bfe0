"""MaxText and torchtitan, without tierkeep, train from `export --format native`.

A part of `make test-pretraining`. Two ranks save, so tensors are sharded, and each rank has its own
position in the data.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab import COMMAND
from nodes_job import cluster
from test_pretraining_trainers import FIRST_STEP, Job
from tools.pretraining_job import LAST_STEP, NATIVE_EVERY

pytestmark = pytest.mark.long

NODES = 2
KEEP_EVERY = NATIVE_EVERY // 2
#: A step that only tierkeep has saved, and that is not the newest.
OUR_STEP = NATIVE_EVERY + KEEP_EVERY

TUNING_RECIPE = """
import torchtitan_job

def tiny():
    config = torchtitan_job.tiny()
    config.checkpointer.initial_load_path = {path!r}
    config.checkpointer.initial_load_model_only = True
    return config
"""


class SmallJob(Job):
    """A job on any number of nodes, whose settings can change between starts."""

    recipe = "torchtitan_job"
    settings: tuple[str, ...] = ()

    def _command(self, rank: int, launcher: tuple[str, ...]) -> list[str]:
        counts = ("--nnodes", "JAX_PROCESS_COUNT", "PROCESSES_IN_JOB")
        words = []
        for word in super()._command(rank, launcher):
            name = word.partition("=")[0]
            if name in counts:
                words.append(f"{name}={len(self.lab.nodes)}")
            else:
                words.append(self.recipe if word == "torchtitan_job" else word)
        return [*words, *self.settings]

    def _log_ends(self) -> str:
        logs = [self.log(rank) for rank in range(len(self.lab.nodes))]
        return "".join(f"\n--- {log}\n{log.read_text()[-3000:]}" for log in logs)

    def train(self, *launcher: str) -> dict[int, float]:
        self.start(*launcher)
        self.wait_for_exit(0)
        return self.losses()

    def set_output_aside(self, name: str) -> Path:
        """The next start has no checkpoints of its own."""
        output = self.folder / "out"
        if output.exists():
            output.rename(self.folder / name)
        return self.folder / name

    def step_folder(self, output: Path, step: int) -> Path:
        if self.trainer == "torchtitan":
            return output / f"checkpoint/step-{step}"
        return output / f"tiny/checkpoints/{step}"

    def export(self, step: int, output: Path) -> Path:
        """Runs outside the nodes, so it reads the bucket."""
        folder = self.step_folder(output, step)
        folder.parent.mkdir(parents=True)
        to = folder if self.trainer == "torchtitan" else folder.parent
        options = ["--state", "--format=native", f"--step={step}", f"--to={to}/"]
        subprocess.run([COMMAND, "export", self.run, *options], check=True)
        return folder

    def fine_tune(self, step_folder: Path) -> dict[int, float]:
        self.set_output_aside(f"before-start-{self.starts}")
        with pytest.MonkeyPatch.context() as patches:
            if self.trainer == "torchtitan":
                name = f"tuning_{self.starts}"
                (self.folder / f"{name}.py").write_text(TUNING_RECIPE.format(path=str(step_folder)))
                patches.setattr(self, "recipe", name)
            else:
                patches.setattr(self, "settings", (f"load_parameters_path={step_folder}/items",))
            return self.train()


@pytest.fixture(scope="module", params=["torchtitan", "maxtext"])
def finished(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[SmallJob, dict[int, float], Path]]:
    """A job that has run under tierkeep, its losses, and its own output folder."""
    with cluster(NODES) as lab:
        job = SmallJob(request.param, lab, tmp_path_factory.mktemp(request.param))
        launcher = (COMMAND, "run", "--disk", f"{lab.here}/disk", job.run, "--")
        losses = job.train(f"TIERKEEP_OBJECT_KEEP_EVERY={KEEP_EVERY}", *launcher)
        assert len(set(losses.values())) == LAST_STEP + 1 - FIRST_STEP[job.trainer]
        yield job, losses, job.set_output_aside("first")


def test_trainer_resumes_from_an_exported_step_with_equal_losses(finished) -> None:
    job, losses, own_output = finished
    assert not job.step_folder(own_output, OUR_STEP).exists()
    job.set_output_aside("before-resume")
    job.export(OUR_STEP, job.folder / "out")
    assert job.train() == {step: losses[step] for step in range(OUR_STEP + 1, LAST_STEP + 1)}
    job.report(f"without tierkeep, the losses of steps {OUR_STEP + 1} to {LAST_STEP} are equal")


def test_trainer_fine_tunes_from_an_exported_step_as_from_its_own(finished) -> None:
    job, losses, own_output = finished
    expected = job.fine_tune(job.step_folder(own_output, NATIVE_EVERY))
    assert expected.keys() == losses.keys()
    assert expected[1] != losses[1]
    assert job.fine_tune(job.export(NATIVE_EVERY, job.folder / "exported")) == expected
    job.report(f"all {len(expected)} losses of the fine-tuning are equal")
