"""`tierkeep run --folder` stores inputs only on request, and keeps private files private."""

import os
import random
import shutil
import subprocess
import time
from pathlib import Path

import pytest
from agents import COMMAND
from folder_jobs import DONE, Wrapper, end, read, start, step, tierkeep, write
from seeds import SEED

pytestmark = pytest.mark.slow


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


def stored(run, tmp_path):
    shutil.rmtree(tmp_path / "copy", ignore_errors=True)
    tierkeep("restore", run, "--to", tmp_path / "copy")
    return read(tmp_path / "copy")


def listed(log):
    lines = (line.partition("(not written by the command): ")[2] for line in log.splitlines())
    return {Path(name) for line in lines if line for name in line.split(", ")}


def pass_a_clock_tick():
    """Files that are written within one tick of the kernel's clock have the same time."""
    time.sleep(0.02)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", [SEED, SEED + 1])
def test_the_run_has_what_any_start_wrote_and_the_log_lists_the_rest(run, out, tmp_path, seed):
    rng = random.Random(seed)

    def new_name():
        directory = rng.choice(["", "data/", "data/raw/", "results/"])
        return f"{directory}{rng.randrange(10**9)}.{rng.choice(['json', 'csv', 'py'])}"

    inputs = set()
    expected = {"base/pytorch_model.bin": "an older model", "base/config.json": "{}"}
    write(out, expected)
    write(tmp_path, {"template": "copied with its old time"})
    os.utime(tmp_path / "template", (1, 1))
    for number in range(1, 5):
        added = {new_name() for _ in range(3)}
        if (out / f"copy-{number - 1}").exists():
            added.add(f"copy-{number - 1}")  # The run keeps the command's version.
        pass_a_clock_tick()
        write(out, dict.fromkeys(added, "secret"))
        pass_a_clock_tick()
        inputs |= added
        job = Wrapper(run, out, *DONE)
        job.started()

        written = {new_name(): str(rng.random()) for _ in range(3)}
        write(out, written | {"__pycache__/keys.pyc": "secret"})
        shutil.copy2(tmp_path / "template", out / f"copy-{number}")
        expected |= written | {f"copy-{number}": "copied with its old time"}
        write(out, step(number))
        job.expect(f"saved step-{number}")
        rotated = rng.choice([name for name in expected if not name.startswith(("base", "copy"))])
        (out / rotated).rename(out / f"{rotated}.1")
        expected[f"{rotated}.1"] = expected.pop(rotated)
        end(job, code=rng.choice([0, 1]))

        assert stored(run, tmp_path) == expected | step(number)
        assert job.log.count("models: base/config.json, base/pytorch_model.bin") == (number == 1)
        for name in map(Path, inputs):
            assert listed(job.log) & {name, *name.parents}
        if rng.random() < 0.5:
            shutil.rmtree(out)
            inputs.clear()


def test_a_killed_start_keeps_its_last_files_and_gets_no_later_ones(run, out, tmp_path):
    write(out, step(1))
    (job,) = start(run, [out], *DONE, resumes="step-1")
    write(out, {"scores.json": "just before the kill"})
    job.kill()
    time.sleep(2.1)  # The end of a killed start is known only to within two seconds.
    write(out, {"token.json": "secret"})
    pass_a_clock_tick()
    end(*start(run, [out], *DONE, resumes="step-1"))
    assert stored(run, tmp_path) == {"scores.json": "just before the kill"} | step(1)


def test_included_inputs_come_back_in_their_newest_version(run, out):
    flags = (*DONE, "--include=./vocab.pkl", "--include=*.yaml", "--include=data/prepared/")
    wanted = {"vocab.pkl": "v", "conf/a.yaml": "1", "data/prepared/a/b": "p"}
    write(out, wanted | {"data/raw": "r", "data/prepared/.env": "secret", "token.json": "secret"})
    pass_a_clock_tick()
    end(job := start(run, [out], *flags)[0], code=1)
    assert listed(job.log) == {Path("data/raw"), Path("token.json")} and "--include" in job.log
    for edit in ({}, {"conf/a.yaml": "edited"}, {}):
        shutil.rmtree(out)
        write(out, edit)
        wanted |= edit
        pass_a_clock_tick()
        end(*start(run, [out], *flags), code=1)
        assert read(out) == wanted


def readers(file, top):
    """The permission bits of the group and of others, if they can also reach the file."""
    bits = file.stat().st_mode & 0o044
    for directory in file.relative_to(top).parents[:-1]:
        bits &= (top / directory).stat().st_mode << 2
    return bits


@pytest.fixture
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.mark.sample(1)
@pytest.mark.usefixtures("ram", "usual_umask")
@pytest.mark.parametrize(
    ("has_agent", "of_folder"), [(False, 0o755), (True, 0o755), (False, 0o750)]
)
def test_each_copy_has_the_readers_of_its_file(out, tmp_path, request, has_agent, of_folder):
    out.mkdir(of_folder)
    if has_agent:
        request.getfixturevalue("agent")
    copies = tmp_path / "copies"
    (copies / "bucket").mkdir(parents=True)
    run = f"file://{copies}/bucket/run"
    job = Wrapper(run, out, *DONE, f"--disk={copies}/disk", TIERKEEP_KEEP_EVERY="1")
    job.started()
    names = ["all", "group", "owner", "hidden/file", "step-1/w", "step-2/w", "step-3/hidden/w"]
    names += ["best/model.safetensors", "hidden/model.safetensors"]
    write(out, {name: f"<content of {name}>" for name in names})
    for name, mode in {"group": 0o640, "hidden": 0o700}.items():
        (out / name).chmod(mode)
    weights = ["step-2/w", "best/model.safetensors"]
    for name in weights:
        (out / name).chmod(0o600)  # As safetensors does.
    (out / "step-3/hidden").chmod(0o750)
    for number in (1, 2, 3):
        write(out, {f"step-{number}/DONE": ""})
        job.expect(f"saved step-{number}")
    (out / "owner").chmod(0o600)  # It has been stored already.
    end(job)
    tierkeep("restore", run, "--to", copies / "restored")
    tierkeep("restore", run, "--to", f"file://{copies}/bucket/moved")

    assert (copies / "restored/best/model.safetensors").stat().st_mode & 0o777 == 0o600
    files = [path for path in copies.rglob("*") if path.is_file()]
    for name in names:
        found = [path for path in files if (out / name).read_bytes() in path.read_bytes()]
        assert {readers(path, copies) for path in found} == {readers(out / name, tmp_path)}, name


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["", pytest.param("file://", marks=pytest.mark.long)])
def test_a_denied_read_of_any_entry_of_a_run_is_no_fault_of_the_run(out, tmp_path, ram, scheme):
    home = tmp_path / "run"
    run = f"{scheme}{home}"
    write(out, {"best.pt": "best"} | step(1))
    resume = ("run", run, "--folder", out, *DONE, "--", "true")
    tierkeep(*resume)
    original = home.rename(tmp_path / "original")
    as_user = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] * (os.geteuid() == 0)
    faults = []
    denials = 0
    for entry in sorted(it for it in original.rglob("*") if not it.is_symlink()):
        shutil.copytree(original, home, symlinks=True)
        denied = home / entry.relative_to(original)
        denied.chmod(0)
        for words in [("verify", run, "--deep"), ("restore", run, "--to", out), resume]:
            for folder in (out, *ram.iterdir()):
                shutil.rmtree(folder, ignore_errors=True)
            done = subprocess.run([*as_user, COMMAND, *words], capture_output=True, text=True)
            log = done.stdout + done.stderr
            denials += "Permission denied" in log
            if done.returncode == 4 or "damage" in log or "has no checkpoint" in log:
                faults.append(f"{words[0]} without {denied}: {log}")
        subprocess.run(["chmod", "-R", "u+rwX", home], check=True)
        shutil.rmtree(home)
    assert denials and not faults, "\n".join(faults)
