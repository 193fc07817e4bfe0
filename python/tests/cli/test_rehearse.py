"""`tierkeep rehearse`. Each use of `rehearse` also checks that disk and RAM stay as they were."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import ports
import pytest
import rehearsals
import servers
from agents import COMMAND, Agent
from hub import Hub
from rehearsals import JAX, NOISY, NUMPY, TORCH, changed, files, python, rehearse
from repository import ROOT

import tierkeep

EXAMPLES = ROOT / "examples"
TORCHRUN = ["--", Path(sys.executable).with_name("torchrun"), "--standalone", "--nproc-per-node=2"]
SAVE = "ckpt.step(step, state)"
RESUME = "found.step + 1 if found else 1"
AMPLIFIED = ("(weights - ", "(np.sin(3e3 * weights) - ")
STOPPER = """
class Stopper:
    def __init__(self):
        self.best = np.inf
    def __call__(self, loss):
        self.best = min(loss, self.best)
        return loss > 2 * self.best
stop = Stopper()
"""
CLOSURE = """
def schedule(n=0):
    def rate():
        nonlocal n
        n += 1
        return 1 if n < 99 else 0.5
    return rate
rate = schedule()
"""
CALLBACK = """
library = {"__name__": "trainers"}
exec('''class Trainer:
    def __init__(self, callbacks): self.callbacks = callbacks
    def fit(self, save): self.callbacks[0].on_step(); save()''', library)
class Average:
    shadow = np.zeros(4)
    def on_step(self):
        self.shadow = self.shadow + weights
trainer = library["Trainer"]([Average()])
"""
BUFFER = """
import torch
net = torch.nn.Linear(2, 2).requires_grad_(False)
net.register_buffer("mean", torch.zeros(3), persistent=False)
"""
LOADER = """
import torch
loader = torch.utils.data.DataLoader(range(999), shuffle=True, generator=torch.Generator())
"""


def long(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.long)


def test_exact_script_passes_beside_its_real_run(tmp_path: Path, ram: Path, hub: Hub) -> None:
    settings = f"publish='hf://org/model', ram_dir={str(ram)!r}, disk_every=7000, every_minutes=9"
    script = changed(
        NUMPY,
        *("every=1000", f"every=1000, {settings}"),
        *(SAVE, f"{SAVE}.wait('peer'); ckpt.pin(step); assert ckpt._publisher is None"),
    )
    with tierkeep.Checkpointer(tmp_path / "ckpt/run") as real:
        real.save(50, {"other": 1})
    result = rehearse(tmp_path, ram, *python(script))
    assert (result["verdict"], result["resumed_from"]) == ("exact", ["ram", "disk"])


@pytest.mark.parametrize(
    ("changes", "verdict", "words"),
    [
        long(('"velocity": velocity, ', ""), "incomplete", "variable `velocity`"),
        long(("-= velocity", "-= time.time_ns() % 999983"), "nondeterministic", "each other"),
        long((RESUME, "1"), "not_resumed", "found.step"),
        long((', "generator": generator', ""), "incomplete", "generator `generator`"),
        long((SAVE, f"epoch = step - (found.step if found else 0); {SAVE}"), "exact", "epochs"),
        long(
            (
                *("default_rng()", "default_rng(0)"),
                *("state = {", "x, count = generator.random(4), 0; state = {"),
                *("+= generator.random(4)", "+= x; x = generator.random(4); count += 1"),
            ),
            "incomplete",
            "ahead must be in the state: `x`",
        ),
        long((SAVE, f"epoch = step // 30; {SAVE}"), "exact", "from step 40"),
        long((RESUME, "found.step if found else 0"), "incomplete", "runs twice"),
        long(("ckpt.restore(state)", "None"), "not_resumed", "no restore"),
        long(("every=1000", "fresh=True"), "not_resumed", "fresh=True"),
        long(('"ckpt/run"', "str(os.getpid())"), "not_resumed", "path of the run"),
        long(("state = {", "state = {'a': 1} or {"), "unproven", "no compared value"),
        long(("ones(4), np.zeros(4)", "full(4, np.nan), np.full(4, np.nan)"), "unproven", "floats"),
        long(("every=1000", "every='auto', disk_bytes_per_day_max=1"), "exact", "from step 3"),
        *(
            long(
                ("state = {", "rate = 1.0; state = {", SAVE, f"{change}; weights *= rate; {SAVE}"),
                *rest,
            )
            for change, *rest in [
                ("rate /= 1 + (step == 2)", "incomplete", "variable `rate`"),
                ("rate /= 1 + (step == 99)", "exact", "`rate`"),
            ]
        ),
        long(("state = {", "n = 0; state = {", SAVE, f"n += 1; print(n); {SAVE}"), "exact", "`n`"),
        long(
            ("state = {", "best = 0; state = {", SAVE, f"best = best or step; {SAVE}"),
            "exact",
            "`best`",
        ),
        *(
            long(("state = {", f"x = {first}; state = {{", SAVE, f"{use}; {SAVE}"), "exact", "`x`")
            for first, use in [
                ("np.zeros(4)", "x += step == 2"),
                ("set()", "x.add(step)"),
                ("itertools.count()", "next(x)"),
                ("(n for n in range(999))", "next(x)"),
            ]
        ),
        long((SAVE, f"{SAVE}; step == 23 + bool(found) and sys.exit()"), "incomplete", "goes on"),
        long(
            ("state = {", "state = {'t': 0.0, ", SAVE, f"state['t'] = time.time(); {SAVE}"),
            "exact",
            "differ at every start: `t`",
        ),
        *(
            long(("state = {", f"{before}\nstate = {{", SAVE, f"{use}; {SAVE}"), *rest)
            for before, use, *rest in [
                ("x = np.random.rand(2); np.sum(x)", "pass", "exact", "`x`"),
                ("x = np.inf", "x = x if step < 99 else min(x, 1.0)", "exact", "`x`"),
                (STOPPER, "stop(1 / step) and sys.exit()", "exact", "`stop.best`"),
                (CLOSURE, "weights *= rate()", "exact", "`rate.n`"),
                ("a = b = 0", "a += 1; b += 1; weights += a + b", "incomplete", "variable `b`"),
                ("x = (n for n in range(999))", "weights += next(x)", "incomplete", "variable `x`"),
            ]
        ),
        long(
            ("    for step", "    x = 0\n    for step", SAVE, f"x += 1; weights += x; {SAVE}"),
            "incomplete",
            "differ after a resume: `x`",
        ),
        long(
            (SAVE, f"weights[0] *= 1 + 3e-16 * (step == 22 and not found); {SAVE}"),
            "within_noise",
            "agree",
        ),
        long((SAVE, f"weights *= 1 + 1e-9 * (not found); {SAVE}"), "incomplete", "differs"),
        long((SAVE, "break"), "unproven", "never saved"),
        long((SAVE, f"{SAVE}; break"), "unproven", "nothing to compare"),
        long((SAVE, "input()"), "unproven", "stdin"),
        long((SAVE, f"assert not found; {SAVE}"), "unproven", "failed in start 2"),
        long((SAVE, f"{SAVE}; found and sys.exit()"), "unproven", "did not save step 22"),
        long((SAVE, f"{SAVE}; step == 6 and sys.exit()"), "exact", "from step 3"),
        long((SAVE, "step % 100 or ckpt.save(step, state)"), "exact", "up to step 200"),
    ],
)
def test_verdict(
    changes: tuple[str, ...], verdict: str, words: str, tmp_path: Path, ram: Path
) -> None:
    result = rehearse(tmp_path, ram, *python(changed(NUMPY, *changes)))
    assert result["verdict"] == verdict
    assert words in str([result["summary"], result["causes"], result["notes"]])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "verdict", "words"),
    [
        ((), "within_noise", "agree"),
        ((', "momentum": momentum', ""), "incomplete", "variable `momentum`"),
        long(("    for step", "    momentum *= 0.9\n    for step"), "incomplete", "resets"),
        long(("1e-7", "1"), "nondeterministic", "more than rounding"),
        long(AMPLIFIED, "within_noise", "agree"),
        long((*AMPLIFIED, ', "momentum": momentum', ""), "incomplete", "variable `momentum`"),
    ],
)
def test_verdict_with_rounding_noise(
    changes: tuple[str, ...], verdict: str, words: str, tmp_path: Path, ram: Path
) -> None:
    result = rehearse(tmp_path, ram, *python(changed(NOISY, *changes)))
    assert result["verdict"] == verdict
    assert words in str([result["summary"], result["causes"]])


@pytest.mark.long
def test_notes_skip_clocks_and_shorten_lists(tmp_path: Path, ram: Path) -> None:
    timed = f"state['t'] = [time.time() - t0] * 9; t0 = time.time(); {SAVE}"
    script = changed(NUMPY, "state = {", "t0 = time.time(); state = {'t': [0.0] * 9, ", SAVE, timed)
    notes = rehearse(tmp_path, ram, *python(script))["notes"]
    assert notes[1:] == ["not compared, because they differ at every start: `t/*`"]


@pytest.mark.long
def test_noise_hides_no_small_fault_of_the_restore(tmp_path: Path, ram: Path) -> None:
    lossy = """import torch
net = torch.nn.Linear(9, 9).requires_grad_(False)
net.register_load_state_dict_post_hook(lambda *_: [net.bias.mul_(1 + 2e-7), None][1])
state = {"net": net, """
    result = rehearse(tmp_path, ram, *python(changed(NOISY, "state = {", lossy)))
    assert [(row["path"], row["step"]) for row in result["differences"]] == [("net/bias", 3)]


@pytest.mark.long
def test_kernels_are_deterministic_if_they_can_be(tmp_path: Path, ram: Path) -> None:
    without = "torch.ones(2).put_(torch.tensor([0]), torch.ones(1))"
    check = f"assert torch.are_deterministic_algorithms_enabled(); {without}; {SAVE}"
    script = changed(TORCH, SAVE, check)
    assert rehearse(tmp_path, ram, *python(script, "nothing"))["verdict"] == "exact"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "use", "words"),
    [
        (CALLBACK, "trainer.fit(lambda: ckpt.step(step, state))", "Average.shadow"),
        long(BUFFER, f"net.bias += 1; net.mean += 1; {SAVE}", "`mean` of the module `net`"),
        long(LOADER, f"weights += next(iter(loader)).item(); {SAVE}", "`loader.generator`"),
    ],
)
def test_lost_value_without_a_variable_of_its_own_is_named(
    before: str, use: str, words: str, tmp_path: Path, ram: Path
) -> None:
    state = "state = {'net': net, " if before is BUFFER else "state = {"
    result = rehearse(
        tmp_path, ram, *python(changed(NUMPY, "state = {", before + state, SAVE, use))
    )
    assert words in str(result["notes" if result["verdict"] == "exact" else "causes"])


@pytest.mark.long
def test_ignored_values_are_not_compared_and_prove_nothing(tmp_path: Path, ram: Path) -> None:
    other = ("state = {", "state = {'t': 0.0, ", SAVE, f"state['t'] = bool(found); {SAVE}")
    script = python(changed(NUMPY, *other))
    assert [row["path"] for row in rehearse(tmp_path, ram, *script)["differences"]] == ["t"]
    assert rehearse(tmp_path, ram, "--ignore=t", *script)["verdict"] == "exact"
    assert rehearse(tmp_path, ram, "--ignore=*", *script)["verdict"] == "unproven"


def test_command_inside_a_rehearsal_cannot_change_the_run(run: Path, ram: Path) -> None:
    with tierkeep.Checkpointer(run) as real:
        real.save(1, {"step": 1})
    assert "exit code 2" in rehearse(run.parent, ram, "--", COMMAND, "pin", run, 1)["summary"]


@pytest.mark.long
def test_script_that_hangs_times_out(tmp_path: Path, ram: Path) -> None:
    result = rehearse(tmp_path, ram, "--timeout=100ms", "--", "sleep", "1000")
    assert "saved no step at all" in result["summary"]


def test_ctrl_c_ends_all_processes_and_removes_the_scratch_run(
    tmp_path: Path, ram: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    worker = "subprocess.Popen(['sleep', '1000'], start_new_session=True)"
    hang = f"{SAVE}; import subprocess; print('pid', {worker}.pid); time.sleep(1000)"
    command = [COMMAND, "rehearse", "--verbose", "--at=1", *python(changed(NUMPY, SAVE, hang))]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as process:
        pid = next(line.split()[1] for line in process.stderr if line.startswith("pid"))
        had_files = os.listdir(tmp_path) and os.listdir(ram)
        process.send_signal(signal.SIGINT)
        assert process.wait() == 130
    assert had_files and not files(tmp_path, ram) and not Path("/proc", pid).exists()


@pytest.mark.long
@pytest.mark.parametrize("command", [[], ["--", "./absent"], ["--", "env", "-i", "true"]])
def test_unusable_command_is_refused(command: list[str]) -> None:
    assert subprocess.run([COMMAND, "rehearse", *command]).returncode == 2


@pytest.mark.long
def test_agent_is_not_used(tmp_path: Path, ram: Path, agent: Agent) -> None:
    script = changed(
        NUMPY,
        *("every=1000", f"agent={str(agent.socket)!r}, replicas=1"),
        *(SAVE, f"{SAVE}; assert ckpt.settings['agent'] is None"),
    )
    assert rehearse(tmp_path, ram, *python(script))["verdict"] == "exact"


@pytest.mark.long
def test_each_tier_is_read_and_the_bucket_is_cleaned(
    tmp_path: Path, ram: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    import boto3

    log = tmp_path_factory.mktemp("log") / "tiers"
    tiers = ""
    note = f"    found and open({str(log)!r}, 'a').write(found.tier + ' ')\n    for step"
    with servers.s3(tmp_path_factory.mktemp("s3")) as options:
        keys = {key: value for key, value in options.items() if "access_key" in key}
        client = boto3.client("s3", "us-east-1", endpoint_url=options["aws_endpoint"], **keys)
        client.put_object(Bucket=servers.BUCKET, Key="run/real", Body=b"1")
        bucket = f"'s3://{servers.BUCKET}/run', storage_options={dict(options)}"
        for run in (f"{bucket}, disk='nvme'", bucket, f"'file://{tmp_path}/run'"):
            script = changed(NUMPY, '"ckpt/run"', run, "    for step", note)
            assert rehearse(tmp_path, ram, *python(script))["verdict"] == "exact"
            tiers += log.read_text()
            log.unlink()  # The next rehearsal would protect it.
        left = client.list_objects_v2(Bucket=servers.BUCKET)["Contents"]
    assert [entry["Key"] for entry in left] == ["run/real"]
    assert tiers == "ram disk object ram object ram object "


OMISSIONS = {
    "average": "module `average`",
    "optimizer": "optimizer `optimizer`",
    "scheduler": "scheduler `scheduler`",
    "scaler": "gradient scaler `scaler`",
    "loader": "data loader `loader`",
    "position": "position of a DataLoader",
    "rng": "random state of torch",
    "numpy": "random state of numpy",
    "noise": "generator `noise`",
    "progress": "variable `progress`",
    "level": "variable `curriculum.level`",
    "moments": "variable `moments`",
    "key": "variable `key`",
}


@pytest.mark.long
@pytest.mark.parametrize("omitted", OMISSIONS)
def test_omission_is_the_only_cause_named(omitted: str, tmp_path: Path, ram: Path) -> None:
    script = JAX if omitted in ("moments", "key") else TORCH
    result = rehearse(tmp_path, ram, *python(script, omitted))
    # These have no effect on the state in the rehearsed steps.
    is_hint = omitted in ("average", "scheduler", "scaler")
    assert result["verdict"] == ("exact" if is_hint else "incomplete")
    [cause] = result["notes"][:1] if is_hint else result["causes"]
    assert OMISSIONS[omitted] in cause


@pytest.mark.long
@pytest.mark.parametrize(
    ("changes", "verdict", "words"),
    [
        ((), "exact", "from step 20"),
        (('"optimizer": optimizer', ""), "incomplete", "optimizer `optimizer`"),
        (("every=1000", "every=1"), "exact", "from step 8"),
        (("every=1000", "every=100", "ckpt.step", "ckpt.save"), "exact", "from step 20"),
        (
            ('"optimizer": optimizer', "", "every=1000", "every=1", "step % 8 == 0", "step > 5"),
            "incomplete",
            "optimizer `optimizer`",
        ),
        (("state = {", "d = torch.optim.Adam(model.parameters()); state = {"), "exact", "`d`"),
        (
            ("state = {", "mean = torch.optim.swa_utils.AveragedModel(model); state = {"),
            "exact",
            "`mean`",
        ),
    ],
)
def test_steps_without_an_update_hide_nothing(
    changes: tuple[str, ...], verdict: str, words: str, tmp_path: Path, ram: Path
) -> None:
    result = rehearse(tmp_path, ram, *python(changed(rehearsals.ACCUMULATING, *changes)))
    assert result["verdict"] == verdict
    assert words in str([result["summary"], result["causes"], result["notes"]])


@pytest.mark.long
def test_variable_with_the_parameter_groups_fails_no_script(tmp_path: Path, ram: Path) -> None:
    groups = "AdamW(groups := [{'params': list(model.parameters())}], lr"
    script = changed(TORCH, "AdamW(model.parameters(), lr", groups, "1000", "5, 0.9")
    assert rehearse(tmp_path, ram, *python(script, "nothing"))["verdict"] == "exact"


@pytest.mark.long
@pytest.mark.parametrize("omitted", ["nothing", "rank"])
def test_torchrun(omitted: str, tmp_path: Path, ram: Path) -> None:
    (tmp_path / "train.py").write_text(TORCH)
    result = rehearse(tmp_path, ram, *TORCHRUN, "train.py", omitted)
    assert result["verdict"] == ("exact" if omitted == "nothing" else "incomplete")
    assert ("rank 1, which does not save" in str(result["causes"])) == (omitted == "rank")


@pytest.mark.long
@pytest.mark.parametrize("name", ["TRAINER", "LIGHTNING"])
def test_attached_trainer_with_logs_passes(
    name: str, tmp_path: Path, ram: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for folder in ("job/out", "job/tmp"):
        (tmp_path / folder).mkdir(parents=True)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "job/tmp"))
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path / "cache"))
    command = ["--", COMMAND, "run", "run", *python(vars(rehearsals)[name])]
    assert rehearse(tmp_path / "job", ram, *command)["verdict"] == "exact"


def _scripts() -> dict[str, list[str]]:
    paths = sorted(set(EXAMPLES.glob("adapters/*.py")) - {EXAMPLES / "adapters/small.py"})
    readme = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "README.md").read_text())[0]
    demo = ["run", "--journal=..", "--steps=8", "--every=2", "--seed=1"]
    return {
        **{path.stem: [str(path), "run"] for path in paths},
        **{path.stem: [str(path)] for path in sorted(EXAMPLES.glob("kubernetes/*.py"))},
        **{name: ["-c", vars(rehearsals)[name]] for name in ("DCP", "LIGHTNING_IO", "ORBAX_V1")},
        "readme": ["-c", readme],
        "demo": [str(EXAMPLES / "demo/train.py"), *demo],
    }


@pytest.mark.long
@pytest.mark.parametrize("name", _scripts())
def test_example_has_no_warning_and_passes_beside_its_real_run(
    name: str, tmp_path: Path, ram: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    variables = {"DEST": "run", "STEPS": "50"}
    if name == "train_jax":
        address = f"127.0.0.1:{ports.reserve()}"
        variables |= {"WORLD_SIZE": "1", "JOB_COMPLETION_INDEX": "0", "COORDINATOR": address}
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    launcher = TORCHRUN[1:] if name in ("demo", "train_torch") else [sys.executable]
    command, folder = [*launcher, *_scripts()[name]], tmp_path / "job"
    folder.mkdir()
    real = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert real.returncode == 0 and "check_state" not in real.stderr, real.stderr
    assert rehearse(folder, ram, "--", *command)["verdict"] == "exact"
