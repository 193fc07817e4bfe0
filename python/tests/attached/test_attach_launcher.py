"""`tierkeep run` without `--folder`, around commands that import no trainer."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import venv
from pathlib import Path

import processes
import pytest
from agents import COMMAND

PYTHON = (sys.executable, "-c")
TRAINS = """import os, signal, time
from tierkeep._job import launcher
with launcher.training():
    """


def start(*words: object, **variables: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [COMMAND, "run", *map(str, words)],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=os.environ | variables,
    )  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        ((*PYTHON, TRAINS + "pass"), 0, ""),
        ((*PYTHON, TRAINS + "os._exit(0)"), 1, "has not finished"),
        (("true",), 1, "--folder"),
        (("sh", "-c", "kill -9 $$"), 137, "restart 1 of 1"),
        (("/missing",), 127, "could not start /missing"),
    ],
)
def test_exit_code(run: Path, command: tuple[str, ...], code: int, message: str) -> None:
    found, _, log = processes.ended(start(run, "--restarts=1", "--", *command))
    assert found == code and message in log and bool(log) == bool(code), log


def test_rollback_reaches_the_trainer_or_is_refused(run: Path) -> None:
    command = ("--", *PYTHON, TRAINS + "print(launcher.rollback_to())")
    assert processes.ended(start(run, "--rollback-to=5:b", *command))[:2] == (0, "5:b\n")
    code, out, log = processes.ended(start(run, "--rollback-to=last", *command))
    assert code and not out and "must be a step" in log, log


def test_command_without_a_trainer_is_reported_while_it_runs(run: Path) -> None:
    process = start(run, "--warn-after=0s", "--", "sleep", 100)
    assert process.stderr and "--folder" in process.stderr.readline()
    process.terminate()
    assert processes.ended(process)[0] == 143


@pytest.mark.parametrize("has_folder", [False, True])
def test_sigterm_reaches_the_worker_of_a_shell_script_and_waits_for_it(
    run: Path, has_folder: bool
) -> None:
    saved = run.with_name("saved")
    flags = ["--restarts=1", *(["--folder", run.with_name("out")] if has_folder else [])]
    worker = "signal.pthread_sigmask(signal.SIG_BLOCK, [15]); print(flush=True); "
    worker += f"assert signal.sigtimedwait([15], 100); time.sleep(0.2); os.mkdir({str(saved)!r})"
    process = start(run, *flags, "--", "sh", "-c", '"$@"; :', "", *PYTHON, TRAINS + worker)
    assert process.stdout and process.stdout.readline()
    process.terminate()
    assert process.wait() == 143 and saved.exists()
    log = processes.ended(process)[2]
    assert "restart" not in log and (has_folder or not log)


def test_own_sitecustomize_works_and_tierkeep_is_not_imported(run: Path) -> None:
    run.with_name("sitecustomize.py").write_text("owner = 'user'")
    script = "import sys, sitecustomize; print(sitecustomize.owner, 'tierkeep' in sys.modules)"
    process = start(run, "--", *PYTHON, script, PYTHONPATH=str(run.parent))
    assert processes.ended(process)[1] == "user False\n"


def test_environment_without_tierkeep_uses_that_of_the_launcher(run: Path) -> None:
    venv.create(other := run.with_name("other"), symlinks=True)
    process = start(run, "--", other / "bin/python", "-c", TRAINS + "pass")
    assert processes.ended(process) == (0, "", "")


def test_folder_command_that_exits_by_itself_keeps_its_background_process(run: Path) -> None:
    script = "exec 3<&0; sh -c 'echo; exec >&2; read word; echo $word' <&3 & "
    script = f"({script}) | read started; exit 3"
    command = [COMMAND, "run", run, "--folder", run.with_name("out"), "--", "sh", "-c", script]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stderr=pipe, text=True) as process:
        assert process.wait() == 3
        assert "uploaded" in process.communicate("uploaded\n")[1]


LOOP = """
import os, signal, sys, time, numpy, tierkeep
run, ending = sys.argv[1:]
state = {"w": numpy.zeros(8)}
last_tier = "object_every" if "://" in run else "disk_every"
with tierkeep.Checkpointer(run, **{last_tier: 100}) as ckpt:
    loop = ckpt.loop(state, 9)
    for step in loop:
        state["w"] += 1
        if step == 1:
            time.sleep(float(os.environ.get("START_UP", 0)))
        if step == 8 and loop.start == 0:
            exec(ending)
"""


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("scheme", "agent", "ending"),
    [
        ("file://", "off", "os.kill(os.getpid(), 9)"),
        ("", "job", "raise MemoryError"),
        ("", "off", "os.kill(os.getpid(), 9)"),
        ("", "off", "raise MemoryError"),
        ("file://", "job", "os.kill(os.getpid(), 9)"),
    ],
)
def test_newest_step_is_stored_however_the_command_ends(
    run: Path, ram: Path, scheme: str, agent: str, ending: str
) -> None:
    path = f"{scheme}{run}"
    process = start(path, "--", *PYTHON, LOOP, path, ending, TIERKEEP_AGENT=agent)
    code, _, log = processes.ended(process)
    for lock in ram.glob(".job-*/run.lock"):  # The pod ends with the command.
        os.kill(int(lock.read_text()), signal.SIGKILL)
    assert code in (1, 137) and "warning" not in log, log
    assert [int(seal.parts[-3]) for seal in run.glob("0*/*/CHECKPOINT.json")] == [7]
    assert not list(ram.glob("*/0*/*/*.safetensors")), "a stored step leaves no copy in RAM"


@pytest.mark.slow
def test_hung_command_shows_its_stack_and_is_restarted(run: Path) -> None:
    command = ("--", *PYTHON, LOOP, run, "(lambda hung: time.sleep(600))(1)")
    code, _, log = processes.ended(start(run, "--hang-after=2s", "--restarts=1", *command))
    assert code == 0 and "ended with code 124" in log, log
    assert "rank 0 (process" in log and "in <lambda>" in log and "from step 7" in log, log


@pytest.mark.long
def test_start_up_and_our_own_waits_are_no_hang(run: Path) -> None:
    waits = "ckpt.save(100, {'w': numpy.zeros(600_000)}).wait('object'); sys.exit(3)"
    path = f"file://{run}"
    variables = {"START_UP": "4", "TIERKEEP_OBJECT_BYTES_PER_SECOND_MAX": "1000000"}
    process = start(path, "--hang-after=2s", "--", *PYTHON, LOOP, path, waits, **variables)
    code, _, log = processes.ended(process)
    assert code == 3 and "no training step" not in log, log


@pytest.mark.slow
def test_script_with_a_loop_of_its_own_succeeds_and_goes_back(run: Path) -> None:
    script = """if True:
        import sys, tierkeep
        state = {"w": 0}
        with tierkeep.Checkpointer(sys.argv[1], keep_every=1) as ckpt:
            ckpt.restore(state)
            print(state["w"])
            for step in range(state["w"] + 1, 4):
                state["w"] = step
                ckpt.step(step, state)
    """
    for flags, resumed in (((), 0), ((), 3), (("--rollback-to=1",), 1)):
        code, out, log = processes.ended(start(run, *flags, "--", *PYTHON, script, run))
        assert (code, int(out)) == (0, resumed), log
