"""No `TIERKEEP_*` variable is ignored silently."""

import os
import re
import subprocess

import pytest
from agents import COMMAND
from repository import ROOT, makefiles

import tierkeep
from tierkeep._base.settings._retention import keeping

PREFIX = "TIERKEEP_"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "options", "kept"),
    [
        ({"KEEP_LAST": 4}, {}, [3, 4, 5, 6]),
        ({"KEEP_LAST": 1, "KEEP_EVERY": 2}, {}, [2, 4, 6]),
        ({"KEEP_LAST": 5, "OBJECT_KEEP_LAST": 2}, {}, [5, 6]),
        ({"KEEP_LAST": 5}, {"keep_last": 1, "keep_every": 3}, [3, 6]),
        ({}, {"keep_last": 1, "object_keep_last": 2}, [5, 6]),
    ],
)
def test_retention_applies_to_a_bucket_without_a_disk(run, monkeypatch, variables, options, kept):
    for name, value in variables.items():
        monkeypatch.setenv(f"TIERKEEP_{name}", str(value))
    with tierkeep.Checkpointer(f"file://{run}", **options) as ckpt:
        for step in range(1, 7):
            ckpt.save(step, {"step": step}).wait("object", 60)
    assert [info.step for info in tierkeep.steps(run) if info.complete] == kept


def test_limit_of_a_framework_applies_until_the_user_sets_another(run, monkeypatch):
    def keep_last(**options):
        with tierkeep.Checkpointer(run, **options) as ckpt:
            ckpt.restore({})
            return ckpt.settings["keep_last"]

    assert [keep_last(**keeping(9, {})), keep_last(), keep_last(**keeping(4, {}))] == [9, 9, 4]
    monkeypatch.setenv("TIERKEEP_KEEP_LAST", "5")
    assert keep_last(**keeping(9, {})) == 5
    monkeypatch.delenv("TIERKEEP_KEEP_LAST")
    assert keep_last(**keeping(2, {})) == 5


def test_unknown_variable_gets_one_warning_without_its_value(run, monkeypatch, caplog):
    monkeypatch.setenv(PREFIX + "KEPE_LAST", "hush")
    for _ in range(2):
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore({"step": 0})
    (line,) = (line for line in caplog.messages if "KEPE_LAST" in line)
    assert line.endswith("TIERKEEP_KEEP_LAST") and "hush" not in line


def unknown_to_the_command(variables):
    env = {PREFIX + name: value for name, value in variables.items()} | dict(os.environ)
    # This address is refused before any variable is used.
    done = subprocess.run([COMMAND, "ls", "file:/run"], env=env, capture_output=True, text=True)
    return re.findall(rf"{PREFIX}(\w+) is unknown", done.stderr)


def test_variables_of_a_kubernetes_service_get_no_warning(ram):
    ends = ("SERVICE_HOST", "SERVICE_PORT_HTTP", "PORT", "PORT_9180_TCP", "PORT_9181_UDP_ADDR")
    variables = {name + end: "tcp://127.0.0.1:9180" for name in ("", "AGENT_") for end in ends}
    assert unknown_to_the_command(variables | {"JOB_PORT": "9180"}) == ["JOB_PORT"]


@pytest.mark.slow
def test_known_variables_are_those_that_the_repository_names(ram):
    folders = ("benches", "charts", "core", "docs", "examples", "fuzz", "node-agent", "python")
    suffixes = (".md", ".py", ".rs", ".sh", ".tpl", ".yaml", ".sbatch")
    files = [path for name in folders for path in (ROOT / name).rglob("*")]
    named = set()
    for text in [makefiles(), *(path.read_text() for path in files if path.suffix in suffixes)]:
        named.update(re.findall(rf"\b{PREFIX}([A-Z0-9_]*[A-Z0-9])\b", text))
    assert unknown_to_the_command(dict.fromkeys([*named, "DISK"], "1")) == ["DISK"]
    source = (ROOT / "core/src/config/variables.rs").read_text()
    listed = " ".join(re.findall(r'&str = "\n([^"]+)"', source)).split()
    assert len(listed) > 50 and not set(listed) - named


def test_variable_limits_the_wait_for_rank_0(run, monkeypatch):
    monkeypatch.setenv("TIERKEEP_ATTEMPT_WAIT_S", "0")
    ckpt = tierkeep.Checkpointer(run, rank=1, world_size=2)
    with ckpt, pytest.raises(tierkeep.TierkeepError, match=r"\b0(\.0)? s.*rank 0 to start"):
        ckpt.restore({})


@pytest.mark.parametrize(("given", "seconds"), [({}, 7), ({"lock_wait_s": 3}, 3)])
def test_variable_sets_the_wait_for_another_job(run, monkeypatch, given, seconds):
    monkeypatch.setenv("TIERKEEP_LOCK_WAIT_S", "7")
    with tierkeep.Checkpointer(run, timeouts_s=given) as ckpt:
        assert ckpt._session.nodes._look().lock_wait_s == seconds


@pytest.mark.parametrize(("value", "compares"), [("0", False), ("1", True), ("", True)])
def test_variable_turns_the_comparison_of_replicas_off(run, monkeypatch, value, compares):
    monkeypatch.setenv("TIERKEEP_REPLICATED", value)
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt._session.store_once.is_allowed == compares
