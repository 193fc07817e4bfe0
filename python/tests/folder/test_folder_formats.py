"""Models beside the steps, from their real writers: each comes back as one complete version."""

import contextlib
import json
import os
import pickle
import random
import shutil
import signal
import time
import zipfile

import numpy as np
import pytest
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
from folder_jobs import DONE, Wrapper, aside, end, read, start, step, tierkeep, write
from seeds import SEED

pytestmark = pytest.mark.filterwarnings("ignore")  # DCP warns without a process group.


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


def tensors(version):
    return {f"w{size}": torch.full((size, 50), float(version)) for size in (3, 20, 70, 400)}


def save_dcp(state, path, threads=2):
    writer = dcp.FileSystemWriter(path.parent, thread_count=threads, sync_files=False)
    dcp.save(state | {"note": "no tensor"}, storage_writer=writer)


def save_in_a_row(state, path):
    with path.open("wb") as file:
        for tensor in state.values():
            torch.save(tensor, file)


def save_shards(state, path):
    for number, (key, tensor) in enumerate(state.items(), 1):
        name = f"model-{number:05}-of-{len(state):05}.safetensors"
        safetensors.torch.save_file({key: tensor}, path.with_name(name))


def save_zip(state, path):
    with zipfile.ZipFile(path, "w") as archive, archive.open("inner.pt", "w") as file:
        torch.save(state, file)


def with_trailer(writer, trailer):
    def save_with_trailer(state, path):
        writer(state, path)
        with path.open("ab") as file:
            file.write(trailer)

    return save_with_trailer


def many(state):
    """The metadata of this state has several frames, and long references."""
    return {f"{number:0300}": state["w3"] for number in range(200)}


SHARD = "model-00002-of-00004.safetensors"
#: A file whose truncation can be seen, and the writer of its directory.
WRITERS = {
    "torch/model.pt": torch.save,
    "protocol-4/data.pt": lambda state, path: torch.save(state, path, pickle_protocol=4),
    "row/model.pt": save_in_a_row,
    "zip/model.ckpt": save_zip,
    "safetensors/model.safetensors": safetensors.torch.save_file,
    f"shards/{SHARD}": save_shards,
    SHARD: save_shards,
    "npy/w.npy": lambda state, path: np.save(path, state["w70"]),
    "npz/w.npz": lambda state, path: np.savez(path, **state),
    "compressed/w.npz": lambda state, path: np.savez_compressed(path, **state),
    "dcp/__0_1.distcp": save_dcp,
    "dcp-metadata/.metadata": save_dcp,
    "dcp-with-empty-files/__0_0.distcp": lambda state, path: save_dcp(state, path, threads=8),
    "dcp-large/__0_1.distcp": lambda state, path: save_dcp(many(state), path),
}
#: These show at most that they are complete.
UNCHECKED = {
    "legacy.pt": lambda state, path: torch.save(state, path, _use_new_zipfile_serialization=False),
    "pickle.pt": lambda state, path: path.write_bytes(pickle.dumps(state)),
    "w.json": lambda state, path: path.write_text(json.dumps(state["w3"].tolist())),
    "done.pt": lambda _, path: path.touch(),
}


def save(folder, version, writers):
    for name, writer in writers.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        writer(tensors(version), folder / name)
        if name.endswith((".pt", ".safetensors", ".distcp")):
            (folder / name).with_name("config.json").write_text(str(version))


def differences(folder, expected):
    found = read(folder)
    return sorted(name for name in found | expected if found.get(name) != expected.get(name))


def restored(run, tmp_path):
    shutil.rmtree(tmp_path / "copy", ignore_errors=True)
    tierkeep("restore", run, "--to", tmp_path / "copy")
    return tmp_path / "copy"


def run_with(run, out, files, code, is_saved=True):
    """A start whose command writes the content of `files` into its folder."""
    write(out, step(1))
    (job,) = start(run, [out], *DONE, resumes="step-1")
    now = time.time()
    for path in files.rglob("*"):
        os.utime(path, (now, now))
    job.process.send_signal(signal.SIGSTOP)  # No snapshot is taken between two of the files.
    shutil.copytree(files, out, dirs_exist_ok=True)
    job.process.send_signal(signal.SIGCONT)
    end(job, code=code, is_saved=is_saved)
    shutil.rmtree(files)
    return job.log


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("code", [0, 1])
def test_complete_files_are_stored_and_a_truncated_one_keeps_its_folder_at_one_version(
    run, out, tmp_path, code
):
    rng = random.Random(SEED + code)
    new = tmp_path / "new"
    for version in (1, 2):
        save(new, version, WRITERS | UNCHECKED)
        assert "left out" not in run_with(run, out, new, code)
        assert not differences(restored(run, tmp_path), expected := read(out))

    save(new, 3, WRITERS)
    for name in WRITERS:
        content = (new / name).read_bytes()
        if name.startswith("dcp-large"):
            length = content.rindex(b"PK\5\6", 0, -22) + 22  # Only the last tensor is missing.
        elif name.startswith("row"):
            length = len(content) - rng.randrange(1, 9999)
        else:
            length = rng.randrange(128, len(content))
        os.truncate(new / name, length)
    write(new, unrelated := {"dcp/train.log": "new", "ema.pt": "new"})
    assert "truncated" in run_with(run, out, new, code, is_saved=False)
    assert not differences(restored(run, tmp_path), expected | unrelated)
    end(*start(run, [out], *DONE, resumes="step-1"))
    assert not differences(out, expected | unrelated)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("unwritten", ["dcp/__0_1.distcp", "dcp-metadata/.metadata", SHARD])
def test_a_crash_between_two_shards_keeps_the_earlier_model(run, out, tmp_path, unwritten):
    new = tmp_path / "new"
    save(new, 1, {unwritten: WRITERS[unwritten]})
    run_with(run, out, new, code=1)
    expected = read(out)
    save(new, 2, {unwritten: WRITERS[unwritten]})
    (new / unwritten).unlink()
    assert f"{unwritten}, which is unfinished" in run_with(run, out, new, code=1)
    assert not differences(restored(run, tmp_path), expected)


@pytest.mark.slow
def test_the_rest_of_a_save_replaces_shards_of_two_versions(run, out, tmp_path):
    save(out, 1, {SHARD: save_shards})
    os.utime(out / SHARD, (1, 1))
    write(out, step(1))
    end(*start(run, [out], *DONE, resumes="step-1"), code=1)
    save(tmp_path / "new", 2, {SHARD: safetensors.torch.save_file})
    run_with(run, out, tmp_path / "new", code=1)
    assert not differences(restored(run, tmp_path), read(out))


@pytest.mark.slow
def test_leftovers_do_not_keep_later_models_from_the_run(run, out, tmp_path):
    new = tmp_path / "new"
    save(new, 1, {"all/best/x": save_dcp, "all/half/x": save_dcp, "all/1.pt": torch.save})
    for name in ("all/1.pt", "all/half/__0_0.distcp"):
        os.truncate(new / name, 500)
    run_with(run, out, new, code=1)
    save(new, 2, {"all/2.pt": torch.save})
    save_dcp(tensors(2), new / "all/best/x", threads=1)  # The second shard stays in the folder.
    run_with(run, out, new, code=1)
    expected = {k: v for k, v in read(out).items() if not k.startswith(("all/half", "all/1.pt"))}
    assert not differences(restored(run, tmp_path), expected)


@pytest.mark.slow
def test_a_zip_file_with_trailing_bytes_is_complete(run, out, tmp_path):
    writers = {
        "signed/model.pt": with_trailer(torch.save, b"signature\n"),
        "padded/w.npz": with_trailer(lambda state, path: np.savez(path, **state), bytes(4096)),
    }
    new = tmp_path / "new"
    for version in (1, 2):
        save(new, version, writers)
        assert "left out" not in run_with(run, out, new, code=0)
    copy = restored(run, tmp_path)
    assert torch.load(copy / "signed/model.pt")["w3"][0, 0] == 2
    with np.load(copy / "padded/w.npz") as arrays:
        assert arrays["w3"][0, 0] == 2


@pytest.mark.slow
@pytest.mark.parametrize("length", [1, 100])
def test_the_beginning_of_another_archive_is_no_trailer(run, out, tmp_path, length):
    new = tmp_path / "new"
    save(new, 1, {"row/model.pt": save_in_a_row})
    beginning = (new / "row/model.pt").read_bytes()[:length]
    run_with(run, out, new, code=0)
    save(new, 2, {"row/model.pt": with_trailer(torch.save, beginning)})
    assert "truncated" in run_with(run, out, new, code=0, is_saved=False)


def save_models(out, version, *names):
    for name in names:
        writer = safetensors.torch.save_file if name.endswith(".safetensors") else torch.save
        (out / name).parent.mkdir(parents=True, exist_ok=True)
        writer(tensors(version), out / name)


def next_tick(out):
    """File times are coarse. Returns once a new file gets a later time than all others."""
    (last := out.with_name("last")).touch()
    earlier = last.stat().st_mtime_ns
    while last.stat().st_mtime_ns == earlier:
        last.touch()


def finish_step(job, number):
    next_tick(job.folder)
    write(job.folder, step(number))
    job.expect(f"saved step-{number}")


def snapshots(run):
    for path in run.glob("_files/0/*.json"):
        with contextlib.suppress(FileNotFoundError):
            yield json.loads(path.read_text())["files"]


def models(out):
    return {name: text for name, text in read(out).items() if not name.startswith("step-")}


def restart_elsewhere(run, out, resumes):
    shutil.rmtree(out)
    return start(run, [out], *DONE, resumes=resumes)[0]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("best/encoder.pt", "best/decoder.pt"),
        ("best/model.safetensors", "best/optimizer.pt"),
        ("last_1.pt", "best_head.pt"),
    ],
)
def test_a_crash_between_two_models_gives_the_last_complete_pair(run, out, tmp_path, first, second):
    (job,) = start(run, [out], *DONE)
    save_models(out, 1, first, second)
    finish_step(job, 1)
    pair = models(out)
    save_models(out, 2, first)
    newer = {first: read(out)[first]}
    end(job, code=1)
    tierkeep("restore", run, "--to", copy := tmp_path / "copy")
    assert (models(copy), aside(copy)) == (pair, newer)

    job = restart_elsewhere(run, out, "step-1")
    assert (models(out), aside(out)) == (pair, newer)
    finish_step(job, 2)
    save_models(out, 3, second)
    end(job, code=1)
    (job,) = start(run, [out], *DONE, resumes="step-2")
    assert models(out) == pair

    save_models(out, 4, first, second)
    pair = models(out)
    end(job, code=1)
    end(restart_elsewhere(run, out, "step-2"))
    assert (models(out), aside(out)) == (pair, {})


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_renamed", [False, True])
def test_a_directory_that_is_created_again_is_stored_as_one_version(run, out, tmp_path, is_renamed):
    (job,) = start(run, [out], *DONE)
    save_models(out, 1, "best/1.pt", "best/optimizer.pt")
    finish_step(job, 1)
    expected = read(out)
    shutil.rmtree(out / "best")
    if is_renamed:
        save_models(out, 2, "best/2.pt")
        while not any("best/2.pt" in it for it in snapshots(run)):
            assert job.process.poll() is None
    save_models(out, 2, "best/optimizer.pt")
    write(out, log := {"best/train.log": "new"})
    end(job, code=1)
    expected |= read(out) if is_renamed else log
    assert not differences(restored(run, tmp_path), expected)


@pytest.mark.sample(1)
@pytest.mark.parametrize("has_begun_the_second", [False, True])
def test_a_save_that_no_snapshot_has_seen_is_undone_too(run, out, has_begun_the_second):
    (job,) = start(run, [out], *DONE)
    save_models(out, 1, "encoder.pt", "decoder.pt")
    finish_step(job, 1)
    pair = models(out)
    job.process.send_signal(signal.SIGSTOP)
    save_models(out, 2, "encoder.pt")
    if has_begun_the_second:
        os.truncate(out / "decoder.pt", 500)
    job.kill()
    end(*start(run, [out], *DONE, resumes="step-1"))
    assert models(out) == pair


@pytest.mark.slow
def test_models_that_change_independently_keep_their_newest_versions(run, out):
    (job,) = start(run, [out], *DONE)
    save_models(out, 1, "a/best.pt", "a/last.pt", "b/model.pt", "d/teacher.pt")
    finish_step(job, 1)
    save_models(out, 2, "a/last.pt", "b/model.pt", "b/epoch2.pt", "d/student.pt")
    finish_step(job, 2)  # This shows that a save without `best.pt` is complete.
    save_models(out, 3, "a/best.pt", "a/last.pt")
    finish_step(job, 3)
    save_models(out, 4, "a/last.pt", "b/model.pt", "d/student.pt")
    newest = models(out)
    end(job, code=1)
    end(restart_elsewhere(run, out, "step-3"))
    assert (models(out), aside(out)) == (newest, {})


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["success", "stop", "user"])
def test_a_model_that_is_replaced_without_a_crash_stays(run, out, writer):
    (job,) = start(run, [out], *DONE)
    save_models(out, 1, "encoder.pt", "decoder.pt")
    finish_step(job, 1)
    if writer == "user":
        end(job, code=1)
        next_tick(out)
        save_models(out, 2, "encoder.pt")
        next_tick(out)
        newest = models(out)
        end(*start(run, [out], *DONE, resumes="step-1"), code=1)
    else:
        if writer == "stop":
            end(job, code=1)
            command = ("sh", "-c", 'trap "" TERM; echo "started []"; read code')
            (job := Wrapper(run, out, *DONE, command=command)).started()
            job.process.terminate()
        save_models(out, 2, "encoder.pt")
        newest = models(out)
        job.exit(0)
        job.wait()
    end(restart_elsewhere(run, out, "step-1"))
    assert (models(out), aside(out)) == (newest, {})
