"""`until_idle`, which other tests rely on, waits for each kind of background work."""

import logging
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from polling import until, until_idle
from processes import ended, python

import tierkeep
from tierkeep._job.parts import parts_of

STATE = {"w": np.zeros(4)}

# After `stall(thread)`, that thread blocks when it resizes, syncs or deletes a file. If `text` is
# not empty, it blocks only when it deletes a path with that text.
LIBRARY = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

static char thread[16], text[64];
static _Atomic int is_on, is_reached;

void stall(const char *name, const char *in_path) {
    strncpy(thread, name, sizeof thread - 1);
    strncpy(text, in_path, sizeof text - 1);
    is_on = 1;
}
void release(void) { is_on = 0; }
int has_stalled(void) { return is_reached; }

static void block(const char *path) {
    char name[16] = "";
    prctl(PR_GET_NAME, name);
    while (is_on && !strcmp(name, thread) && strstr(path, text)) {
        is_reached = 1;
        usleep(1000);
    }
}

#define BLOCK(function, path)                                    \
    long stalled_##function(long a, long b) __asm__(#function);  \
    long stalled_##function(long a, long b) {                    \
        long (*real)(long, long) = dlsym(RTLD_NEXT, #function);  \
        block(path);                                             \
        return real(a, b);                                       \
    }
BLOCK(ftruncate64, "")
BLOCK(fdatasync, "")
BLOCK(fsync, "")
BLOCK(unlink, (const char *)a)
"""

JOB = """
import ctypes, pathlib, sys, numpy as np, tierkeep
from polling import until, until_idle
from tierkeep._job.job import Job
library, folder, thread, text, busy = sys.argv[1:]
library = ctypes.CDLL(library)
state = {"w": np.zeros(4)}
how = {"disk": f"{folder}/disk", "keep_last": 1, "object_keep_last": 1}

def why_busy():
    try:
        until_idle(ckpt, within=0.2)
    except tierkeep.DeadlineError as error:
        return str(error)
    raise AssertionError("until_idle has returned while a thread is stalled")

with tierkeep.Checkpointer(f"file://{folder}/bucket/run", **how) as ckpt:
    ckpt.save(1, state)
    until_idle(ckpt)
    library.stall(thread.encode(), text.encode())
    if thread == "tierkeep-prepare":
        Job(ckpt).adopt({"w": np.zeros(1 << 20)})
    else:
        ckpt.save(2, state)
    until(library.has_stalled, pause=0.002)
    until(lambda: busy in why_busy(), why_busy)  # Other work may have to end first.
    library.release()
    until_idle(ckpt)
    for tier in ("disk", "bucket"):
        seals = pathlib.Path(folder, tier).glob("run/*/*/CHECKPOINT.json")
        print([int(seal.parts[-3]) for seal in seals])
"""


def until_busy_with(ckpt, text):
    """Fails if `ckpt` is idle. Other work may have to end before the error names `text`."""

    def why_busy():
        with pytest.raises(tierkeep.DeadlineError) as caught:
            until_idle(ckpt, within=0.2)
        return str(caught.value)

    until(lambda: text in why_busy(), why_busy)


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    path = tmp_path_factory.mktemp("idle") / "stall.so"
    build = ["gcc", "-shared", "-fPIC", "-xc", "-", "-o", path]
    subprocess.run(build, input=LIBRARY, text=True, check=True)
    return str(path)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("thread", "text", "busy", "step"),
    [
        ("tierkeep-disk", "", "step 2 is being written to disk", 2),
        ("tierkeep-object", "", "an upload or a deletion in the bucket", 2),
        ("tierkeep-disk", f"/{1:020}/", "the thread tierkeep-disk is busy", 2),
        ("tierkeep-delete", f"/{1:020}/", "an upload or a deletion in the bucket", 2),
        ("tierkeep-prepare", "", "slots are being prepared", 1),
    ],
    ids=["write", "upload", "deletion-on-disk", "deletion-in-bucket", "slots"],
)
def test_waits_for_a_stalled_thread(ram, tmp_path, library, thread, text, busy, step):
    job = python(JOB, library, tmp_path, thread, text, busy, fresh=True, LD_PRELOAD=library)
    code, out, err = ended(job)
    assert code == 0, err
    on_disk, in_bucket = out.splitlines()
    assert on_disk == in_bucket == f"[{step}]"


def test_waits_for_the_callback_of_an_event(run):
    released = threading.Event()
    delivered = []

    def callback(event):
        released.wait(60)
        delivered.append(event.kind)

    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, STATE)
        until_idle(ckpt)
        ckpt.on_event(callback)
        parts_of(ckpt).session.handle.report_init("an event")
        until_busy_with(ckpt, "an event has not been delivered")
        released.set()
        until_idle(ckpt)
        assert len(delivered) == 1


def test_waits_for_a_warning_that_another_thread_is_logging(run, monkeypatch, caplog):
    reached = threading.Event()
    released = threading.Event()

    def block(record):
        reached.set()
        return released.wait(60)

    def open_other_run():
        with tierkeep.Checkpointer(run.with_name("other")) as other:
            other.restore({})

    with tierkeep.Checkpointer(run) as ckpt, ThreadPoolExecutor() as pool:
        ckpt.restore({})
        until_idle(ckpt)
        monkeypatch.setattr(logging.getLogger("tierkeep"), "filters", [block])
        monkeypatch.setenv("TIERKEEP_" + "NO_SUCH_SETTING", "1")
        opened = pool.submit(open_other_run)
        assert reached.wait(60)
        until_busy_with(ckpt, "a warning has not been logged")
        released.set()
        until_idle(ckpt)
        assert "NO_SUCH_SETTING is unknown" in caplog.text
        opened.result()


def test_names_a_rank_that_has_not_saved(run):
    job = {"world_size": 2, "attempt_id": "a" * 32}
    with (
        tierkeep.Checkpointer(run, rank=0, **job) as first,
        tierkeep.Checkpointer(run, rank=1, **job) as second,
    ):
        first.restore({})
        second.restore({})
        until_idle(first, second)
        save = first.save(1, STATE)
        until_busy_with(first, "step 1 is waiting for rank 1")
        second.save(1, STATE)
        until_idle(first, second)
        assert save.progress().disk


def test_rank_with_an_agent_is_refused(run, agent):
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({})
        with pytest.raises(tierkeep.InvalidError, match="an agent does its background work"):
            until_idle(ckpt)
