"""Jobs of a real Slurm on two nodes: the manual's batch script, and agents that outlive jobs."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from chart import ROOT
from lab import Lab
from nodes_job import assert_nothing_is_left
from slurm_cluster import Job, Slurm, why_not

import tierkeep

pytestmark = pytest.mark.long

TRAIN = """
import os, sys, time
import numpy, tierkeep

batches = range(10**6)
if "RANK" in os.environ:  # Under torchrun. The signal must not kill a loader's worker.
    import torch
    torch.distributed.init_process_group("gloo")
    batches = torch.utils.data.DataLoader(batches, num_workers=1)

state = {"x": numpy.zeros(1000)}
signals = os.environ.get("STOP_SIGNALS", "").split() or None
with tierkeep.Checkpointer(sys.argv[1], every=10, disk_every=100_000, stop_signals=signals) as ckpt:
    found = ckpt.restore(state)
    step = found.step if found else 0
    rank = os.environ.get("RANK", os.environ["SLURM_PROCID"])
    print(f"rank {rank} from {step}", flush=True)
    for _ in batches:
        step += 1
        if "RANK" in os.environ:
            torch.distributed.barrier()
        state["x"][:] = step
        ckpt.step(step, state)
        if step % 100 == 0:
            print(f"rank {rank} at {step}", flush=True)
        if ckpt.stop_requested():
            print(f"rank {rank} stopped after {step}", flush=True)
            break
        time.sleep(0.01)
    time.sleep(float(os.environ.get("CLOSE_SECONDS", 0)))
print(f"rank {rank} has closed", flush=True)
sys.exit(int(os.environ.get("EXIT_CODE", 0)))
"""

#: The manual of 0.3.0 has this script, which requeues the job itself.
WITH_TRAPS = """\
#!/bin/bash
#SBATCH --nodes=4 --exclusive --ntasks-per-node=1 --signal=B:USR1@300 --requeue --open-mode=append
export STOP_SIGNALS="SIGTERM SIGUSR1"
trap 'scancel --signal=USR1 "$SLURM_JOB_ID"; timeout 240 tail --pid=$! -f /dev/null
      squeue -h -j "$SLURM_JOB_ID" -t completing | grep -q . ||
      scontrol requeue "$SLURM_JOB_ID"' USR1
trap 'wait $!; exit' TERM
srun env --ignore-signal=USR1 tierkeep run /scratch/gpt -- python train.py &
wait $!; code=$?
if squeue -h -j "$SLURM_JOB_ID" -t running -O PreemptTime | grep -q '[0-9]'; then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit $code
"""


@pytest.fixture
def slurm(request: pytest.FixtureRequest) -> Iterator[Slurm]:
    if why := why_not():
        if os.environ.get("TIERKEEP_LAB") == "require":
            pytest.fail(why)
        pytest.skip(why)
    with Lab(2) as lab:
        yield Slurm(lab, has_defaults=getattr(request, "param", None) == "defaults")


def script(place: Path, text: str, run: Path) -> Path:
    (place / "train.py").write_text(TRAIN)
    text = text.replace("python ", f"{sys.executable} ")
    text = text.replace("/scratch/gpt", str(run))
    (place / "job.sh").write_text(text.replace("train.py", f"{place}/train.py {run}"))
    return place / "job.sh"


def documented() -> str:
    page = (ROOT / "docs" / "clusters" / "slurm.md").read_text()
    found = re.search(r"<!-- batch script.*?-->\n\n((?: {4}.*\n)+)", page)
    assert found
    return re.sub(r"^ {4}", "", found[1], flags=re.M)


def preempt(slurm: Slurm) -> None:
    urgent = slurm.place / "urgent.sh"
    urgent.write_text("#!/bin/sh\nsleep 1\n")
    slurm.submit(urgent, "--partition=high", "--exclusive")


def documented_with(command: str) -> str:
    return re.sub(r"(?s)torchrun.*train.py", command, documented())


def restarts(job: Job) -> int:
    found = re.search(r" Restarts=(\d+)", job.slurm.ask("scontrol", "show", "job", job.number))
    assert found
    return int(found[1])


def test_preempted_job_saves_its_last_step_and_resumes_from_it(
    slurm: Slurm, tmp_path: Path
) -> None:
    text, disk = documented(), slurm.lab.here / "disk"
    assert "per-node=8" in text
    text = text.replace("per-node=8", "per-node=1")
    job = slurm.submit(script(tmp_path, text, disk / "run"), "--nodes=2")
    job.wait_for_output("rank 1 at 100")
    preempt(slurm)
    slurm.until(lambda: job.state() == "PENDING", "the job is queued again")
    assert_nothing_is_left(slurm.lab.nodes)
    job.start_again()
    [[step, other]] = [re.findall(r"rank \d stopped after (\d+)", job.output())]
    assert step == other and int(step) >= 100
    job.wait_for_output(f"rank 0 from {step}")
    job.wait_for_output(f"rank 1 from {step}")
    slurm.ask("scancel", job.number)
    slurm.until(lambda: job.state() == "", "a job that is cancelled stays so")


@pytest.mark.parametrize("slurm", ["defaults"], indirect=True)
@pytest.mark.parametrize(
    ("event", "launcher", "code"),
    [
        ("grace", "python", 0),
        ("grace", "torchrun", 143),
        ("no grace", "python", 0),
        ("no grace", "torchrun", 143),
        ("grace", "traps", 143),
        ("time limit", "python", 143),
        ("time limit", "torchrun", 143),
        ("time limit", "traps", 143),
        ("scancel", "python", 143),
    ],
)
def test_job_saves_under_slurms_defaults_and_is_requeued_unless_it_was_cancelled(
    slurm: Slurm, tmp_path: Path, event: str, launcher: str, code: int
) -> None:
    text = documented().replace("per-node=8", "per-node=1")
    if launcher == "python":
        text = documented_with("python train.py")
    elif launcher == "traps":
        text = WITH_TRAPS
    job = slurm.submit(
        script(tmp_path, text, tmp_path / "run"),
        "--nodes=2",
        "--partition=sudden" if event == "no grace" else "--partition=low",
        f"--export=ALL,EXIT_CODE={code},CLOSE_SECONDS=3",
    )
    job.wait_for_output("rank 1 at 100")
    if event == "scancel":
        slurm.ask("scancel", job.number)
    elif event == "time limit":
        slurm.ask("scancel", *["--batch"][: launcher == "traps"], "--signal=USR1", job.number)
    else:
        preempt(slurm)
    assert job.wait_for_end() == ("" if event == "scancel" else "PENDING"), job.output()
    assert job.output().count("has closed") == 2, job.output()
    assert restarts(job) == (event != "scancel")
    is_ours = event in ("grace", "time limit") and launcher != "traps"
    assert job.output().count("requeueing") == is_ours, job.output()
    stored = tierkeep.latest_step(tmp_path / "run")
    assert re.findall(r"stopped after (\d+)", job.output()) == [str(stored)] * 2


PARALLEL_STEPS = """\
#!/bin/bash
#SBATCH --nodes=2 --exclusive --requeue --open-mode=append
srun --nodes=1 --ntasks=1 tierkeep run /scratch/gpt -- python train.py &
CLOSE_SECONDS=8 srun --nodes=1 --ntasks=1 tierkeep run /scratch/gpt-slow -- python train.py-slow &
wait
"""


#: Each kind of request fails twice in each step, as it does while the controller is overloaded.
BUSY_SQUEUE = """\
#!/bin/sh
calls="$(dirname "$0")/calls-$SLURM_STEP_ID$2"
echo >> "$calls"
[ "$1" = --version ] || [ "$(wc -l < "$calls")" -gt 2 ] && exec {squeue} "$@"
echo "Socket timed out on send/recv operation" >&2
exit 1
"""


@pytest.mark.parametrize("event", ["warning", "warning with a busy controller", "preemption"])
def test_requeue_waits_for_the_other_steps_of_the_job(
    slurm: Slurm, tmp_path: Path, event: str
) -> None:
    text = PARALLEL_STEPS
    if "busy" in event:
        wrapper = tmp_path / "squeue"
        wrapper.write_text(BUSY_SQUEUE.format(squeue=shutil.which("squeue")))
        wrapper.chmod(0o755)
        text = text.replace("srun", f"export PATH={tmp_path}:$PATH\nsrun", 1)
    job = slurm.submit(script(tmp_path, text, tmp_path / "run"), "--partition=low")
    slurm.until(lambda: job.output().count("rank 0 at 100\n") == 2, "both steps are training")
    if "warning" in event:
        slurm.ask("scancel", "--signal=USR1", job.number)
    else:
        preempt(slurm)
    assert job.wait_for_end() == "PENDING", job.output()
    assert job.output().split("requeueing")[0].count("has closed") == 2, job.output()
    assert restarts(job) == 1
    assert "could not" not in job.output()


def test_job_that_ends_by_itself_keeps_its_exit_code(slurm: Slurm, tmp_path: Path) -> None:
    finishes = "from tierkeep._job import launcher; launcher.begin(); launcher.finish()"
    for code in (0, 3):
        text = documented_with(f"python -c '{finishes}; exit({code})'")
        job = slurm.submit(script(tmp_path, text, tmp_path / "run"), "--nodes=2")
        slurm.until(lambda job=job: job.state() == "", "the job has left the queue")
        assert f" ExitCode={code}:0" in slurm.ask("scontrol", "show", "job", job.number)


@pytest.mark.parametrize("slurm", ["defaults"], indirect=True)
@pytest.mark.parametrize("moment", ["before", "after"])
def test_job_that_is_cancelled_during_its_requeue_stays_so(
    slurm: Slurm, tmp_path: Path, moment: str
) -> None:
    """tierkeep has seen that the job is running, and `scancel` comes next to its request."""
    cancel = 'scancel "$SLURM_JOB_ID"'
    request = f'{shutil.which("scontrol")} "$@"'
    first, second = (cancel, request) if moment == "before" else (request, cancel)
    wrapper = tmp_path / "scontrol"
    wrapper.write_text(f"#!/bin/sh\ntrap '' TERM\n{first}\n{second}\ntouch {tmp_path}/asked\n")
    wrapper.chmod(0o755)
    text = documented_with("python train.py").replace("export ", f"export PATH={tmp_path}:$PATH ")
    job = slurm.submit(script(tmp_path, text, tmp_path / "run"), "--nodes=2")
    job.wait_for_output("rank 1 at 100")
    slurm.ask("scancel", "--signal=USR1", job.number)
    slurm.until((tmp_path / "asked").exists, "both requests are sent")
    assert job.wait_for_end() == "", job.output()


def test_job_that_ignores_the_signal_is_requeued_before_its_time_limit(
    slurm: Slurm, tmp_path: Path
) -> None:
    text = documented_with("sh -c 'echo training; sleep 600'")
    job = slurm.submit(script(tmp_path, text, tmp_path / "run"), "--nodes=2")
    slurm.until(lambda: job.output().count("training\n") == 2, "both tasks have started")
    slurm.ask("scontrol", "update", f"JobId={job.number}", "TimeLimit=1")
    assert job.wait_for_end() == "PENDING", job.output()


def test_a_job_that_crashed_and_is_queued_again_finds_its_state_in_the_memory_of_the_node(
    slurm: Slurm, tmp_path: Path
) -> None:
    slurm.lab.start_agents()
    text = (
        "#!/bin/sh\n#SBATCH --open-mode=append\n"
        f"export TIERKEEP_AGENT={slurm.lab.nodes[0].socket}\n"
        'srun python train.py || scontrol requeue "$SLURM_JOB_ID"\n'
    )
    job = slurm.submit(
        script(tmp_path, text, slurm.lab.here / "disk/run"), "--nodes=2", "--requeue"
    )
    job.wait_for_output("rank 0 at 100")
    job.wait_for_output("rank 1 at 100")
    job.crash()
    slurm.until(lambda: job.state() == "PENDING", "the job is queued again")
    assert not list(slurm.lab.root.glob("n?/disk/run/0*")), "no disk has a step to resume from"
    job.start_again()
    slurm.until(lambda: len(re.findall(r"from \d+", job.output())) == 4, "both ranks are back")
    steps = [int(step) for step in re.findall(r"from (\d+)", job.output())]
    assert steps[2] == steps[3] >= 90, job.output()
