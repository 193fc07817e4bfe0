"""A forked script cannot be told from one in a new interpreter, in what tests depend on."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path

import pytest
from processes import Forked, ended, python


def test_a_child_has_the_arguments_environment_and_folder_of_the_test(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OF_THE_TEST", "1")
    monkeypatch.delenv("PATH")
    (tmp_path / "beside.py").touch()
    script = tmp_path / "script.py"
    script.write_text(
        "import json, os, sys, torch, beside\n"
        "variables = [os.getenv(name) for name in ('OF_THE_TEST', 'GIVEN', 'PATH')]\n"
        "print(json.dumps([__name__, sys.argv, os.getcwd(), os.getpid(), variables, input()]))\n"
    )
    child = python(script, 7, cwd=tmp_path, GIVEN="2")
    assert isinstance(child, Forked)
    out, err = child.communicate("line\n", 60)
    expected = ["__main__", [str(script), "7"], str(tmp_path), child.pid, ["1", "2", None], "line"]
    assert (json.loads(out), err, child.returncode) == (expected, "", 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last_line", "code", "out"),
    [
        ("pass", 0, "thread\natexit\n"),
        ("raise SystemExit(3)", 3, "thread\natexit\n"),
        ("raise ValueError", 1, "thread\natexit\n"),
        ("signal.raise_signal(signal.SIGINT)", -signal.SIGINT, "thread\natexit\n"),
        ("signal.raise_signal(signal.SIGTERM)", -signal.SIGTERM, ""),
    ],
)
def test_forked_child_exits_like_a_normal_interpreter(last_line: str, code: int, out: str) -> None:
    script = f"""
        import atexit, signal, threading, torch
        atexit.register(print, "atexit")
        threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
        {last_line}
    """
    assert ended(python(script))[:2] == (code, out)


def test_a_child_that_does_not_end_in_time_is_killed() -> None:
    child = python("import signal, torch; signal.pause()")
    with pytest.raises(subprocess.TimeoutExpired):
        ended(child, 0.01)
    assert child.wait(60) == -signal.SIGKILL


def test_children_share_no_random_numbers_and_no_descriptors() -> None:
    script = """
        import numpy, os, random, torch
        print(random.random(), numpy.random.rand(), torch.rand((), dtype=torch.float64).item())
        print(len(os.listdir("/proc/self/fd")))
    """
    first, second = (ended(child)[1].split() for child in [python(script), python(script)])
    assert first.pop() == second.pop() == "4"  # Three streams, and the listing itself.
    assert all(one != other for one, other in zip(first, second, strict=True))


@pytest.mark.parametrize(
    "script", ["import json", "import sys; 0 and sys.modules\nif 0: import torch"]
)
def test_scripts_without_torch_or_about_imports_get_a_new_interpreter(script: str) -> None:
    child = python(script)
    assert isinstance(child, subprocess.Popen)
    assert ended(child) == (0, "", "")


@pytest.mark.slow
def test_a_child_of_the_server_for_jax_creates_its_own_devices() -> None:
    script = "import jax; print(jax.device_count(), jax.numpy.arange(4).sum())"
    for count in (2, 3):
        child = python(script, XLA_FLAGS=f"--xla_force_host_platform_device_count={count}")
        assert isinstance(child, Forked)
        assert ended(child)[:2] == (0, f"{count} 6\n")
