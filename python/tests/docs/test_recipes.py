"""The recipes of docs/start/recipes.md survive kills and rollbacks."""

import json
import re
import signal
import sys
import textwrap
from pathlib import Path

import processes
import pytest
from repository import ROOT

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs/start/recipes.md").read_text()
OPEN_CSV, CSV, TENSORBOARD, WANDB, DQN = re.findall(r"```python\n(.*?)```", PAGE, re.S)
PACKAGES = Path(sys.prefix, "recipes")

#: Not PYTHONPATH, which would need another fork server.
PATH = f"import sys; sys.path[:0] = [{str(PACKAGES)!r}, {str(processes.HERE)!r}]\n"

#: A loss names its start, rank and step.
TRAINING = """
import os, signal, torch, tierkeep

start, kill_at = map(int, sys.argv[1:])
torch.distributed.init_process_group("gloo")
state = {"weight": torch.zeros(1)}

def train(step):
    if step == kill_at:
        ckpt.wait_all("ram")
        try:
            torch.distributed.barrier()
        finally:  # The barrier may fail if the other rank is dead already.
            os.kill(os.getpid(), signal.SIGKILL)
    state["weight"] += 1
    return float(10_000 * ckpt.rank + 1000 * start + step)
"""

#: Event files are read in the order of their names, which have the second, the host and the pid.
#: Unlike real starts, these can fall into one second.
ORDERED_EVENT_FILES = """
import types
from tensorboard.summary.writer import event_file_writer

event_file_writer.socket = types.SimpleNamespace(gethostname=lambda: f"host{start}")
"""

READ_TENSORBOARD = """
import json
from polling import until
from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator
from tensorboard.context import RequestContext
from tensorboard.data import server_ingester
from tensorboard.util.grpc_util import ChannelCredsType
from tensorboard.util.tensor_util import make_ndarray

events = EventAccumulator("logs/demo", size_guidance={"tensors": 0}).Reload()
slow = [(it.step, make_ndarray(it.tensor_proto).item()) for it in events.Tensors("loss")]

server = server_ingester.SubprocessServerDataIngester(
    server_ingester.get_server_binary(), "logs",
    reload_interval=0, channel_creds_type=ChannelCredsType.LOCAL,
)
server.start()

def read():
    return server.data_provider.read_scalars(
        RequestContext(), experiment_id="", plugin_name="scalars", downsample=1000
    )

until(read, "the default loader has read the logs")
print(json.dumps([slow, [(it.step, it.value) for it in read()["demo"]["loss"]]]))
"""

#: The format is LevelDB's: blocks of 32 KiB, and a header of 7 bytes for each piece of a record.
READ_WANDB = """
import json, pathlib, struct
from wandb.proto.wandb_internal_pb2 import Record

[path] = pathlib.Path("wandb/latest-run").glob("*.wandb")
data, at, record, rows = path.read_bytes(), 7, b"", []
while at + 7 <= len(data):
    if -at % 32768 in range(1, 7):
        at += -at % 32768
    _, length, kind = struct.unpack_from("<IHB", data, at)
    record += data[at + 7 : at + 7 + length]
    at += 7 + length
    if kind in (1, 4):  # A complete record, or its last piece.
        history, record = Record.FromString(record).history, b""
        row = {it.key or it.nested_key[0]: json.loads(it.value_json) for it in history.item}
        if row:
            rows.append((history.step.num, row["loss"]))
print(json.dumps(rows))
"""


@pytest.fixture(autouse=True)
def environment(ram, tmp_path, monkeypatch):
    assert PACKAGES.is_dir(), "`make recipes` installs the packages"
    monkeypatch.setenv("TIERKEEP_EVERY", "10")
    monkeypatch.setenv("TIERKEEP_KEEP_EVERY", "100")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")  # Also turns its telemetry off.
    monkeypatch.setenv("WANDB_X_DISABLE_STATS", "true")
    monkeypatch.setenv("WANDB_X_DISABLE_MACHINE_INFO", "true")
    for name in ("CACHE", "CONFIG", "DATA"):
        monkeypatch.setenv(f"WANDB_{name}_DIR", str(tmp_path / name))


def in_folder(folder, script):
    return f"{PATH}import os; os.chdir({str(folder)!r})\n{script}"


def output(folder, script, *arguments, code=0):
    done = processes.completed(processes.python(in_folder(folder, script), *arguments))
    assert done.returncode == code, done.stderr
    return done.stdout


def edited(code, old, new):
    assert code.count(old) == 1
    return code.replace(old, new)


def surviving_rows(folder, recipe, tear):
    """Trains on two ranks. `tear` leaves half a row, as a kill during a write does."""
    rollback = edited(recipe, "state, 300", "state, 300, rollback_to=100")
    # Start 2 goes back from step 200 to 100, and start 3 resumes from step 150.
    starts = [(recipe, 205), (rollback, 157), (rollback, 0)]
    for start, (code, kill_at) in enumerate(starts, 1):
        for rank in processes.start(2, in_folder(folder, TRAINING + code), start, kill_at):
            done = processes.completed(rank)
            assert done.returncode == (-signal.SIGKILL if kill_at else 0), done.stderr
        if kill_at:
            tear()
    survivors = [1] * 100 + [2] * 50 + [3] * 150
    return [[step, 1000 * start + step] for step, start in enumerate(survivors, 1)]


def append(path, data):
    with path.open("ab") as file:
        file.write(data)


def test_csv_has_each_step_once(tmp_path):
    path = tmp_path / "log.csv"
    rows = surviving_rows(tmp_path, OPEN_CSV + CSV, lambda: append(path, b"1"))
    assert path.read_text() == "step,loss\n" + "".join(f"{step},{it}.0\n" for step, it in rows)


def test_csv_may_be_cut_at_any_byte_after_the_saved_step(tmp_path):
    names, path = {}, tmp_path / "log.csv"
    exec(OPEN_CSV, names)
    lines = ["step,loss\n", *(f"{step},0.5\n" for step in range(1, 13))]
    text = "".join(lines)
    for start in (0, 1, 9, 12):
        kept = "".join(lines[: start + 1])
        for length in range(len(kept) if start else 0, len(text) + 1):
            path.write_text(text[:length])
            with names["open_csv"](path, start) as log:
                log.write("next\n")
                assert path.read_text() == kept + "next\n"


def test_tensorboard_shows_each_step_once_with_both_loaders(tmp_path):
    def tear():
        path = max((tmp_path / "logs/demo").iterdir())
        append(path, path.read_bytes()[:20])

    rows = surviving_rows(tmp_path, ORDERED_EVENT_FILES + TENSORBOARD, tear)
    assert json.loads(output(tmp_path, READ_TENSORBOARD)) == [rows, rows]


def test_newest_wandb_run_has_each_step_once(tmp_path):
    rows = surviving_rows(tmp_path, OPEN_CSV + WANDB, lambda: append(tmp_path / "log.csv", b"1"))
    assert json.loads(output(tmp_path, READ_WANDB)) == rows


#: Kills the process in the middle of an episode.
KILL_AT_FRAME = """
import os, signal
from gymnasium.envs.classic_control import CartPoleEnv

def step(self, action, step=CartPoleEnv.step):
    if state["frames"] == int(sys.argv[1]):
        ckpt.wait_all("ram")
        os.kill(os.getpid(), signal.SIGKILL)
    played.append(action)
    return step(self, action)

CartPoleEnv.step, played = step, []
"""

RESULT = """
weights = [it.tolist() for net in (q, target) for it in net.parameters()]
print(__import__("json").dumps([len(played), weights]))
"""


def test_dqn_ends_with_the_weights_of_the_plain_script(tmp_path):
    recipe = edited(edited(DQN, "100_000", "300"), "state, 300", "state, 40")  # The buffer wraps.
    setup, loop = recipe.split('with tierkeep.Checkpointer("ckpt/dqn") as ckpt:\n')
    loop = edited(textwrap.dedent(loop), "ckpt.loop(state, 40)", "range(40)")
    plain = edited(setup, "import tierkeep\n", "") + loop
    frames, weights = json.loads(output(tmp_path, KILL_AT_FRAME + plain + RESULT, -1))
    script = KILL_AT_FRAME + recipe + RESULT
    for frame in (frames * 2 // 5, frames * 9 // 10):
        output(tmp_path, script, frame, code=-signal.SIGKILL)
    played, resumed = json.loads(output(tmp_path, script, -1))
    assert 0 < played < frames / 2
    assert resumed == weights
