"""The supported releases of other libraries, and what happens with older ones."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib

import pytest
from processes import ended, python
from repository import ROOT

from tierkeep import InvalidError
from tierkeep._base.settings import _versions
from tierkeep._base.settings._versions import OLDEST, release
from tierkeep._cluster.ranks import jax_job

PYTHON = ROOT / "python"


def locked(name: str) -> dict[str, str]:
    text = (PYTHON / "requirements" / "locked" / f"{name}.txt").read_text()
    return dict(re.findall(r"^([\w-]+)==(\S+)", text, re.M))


def test_declared_versions_are_the_tested_and_documented_ones() -> None:
    sets = [locked(name) for name in ("oldest", "between", "newest")]
    page = (PYTHON.parent / "docs" / "reference" / "support.md").read_text()
    for package, declared in OLDEST.items():
        oldest, between, newest = (versions[package] for versions in sets)
        assert f"{oldest}.".startswith(f"{declared}."), package
        assert release(oldest) < release(between) < release(newest), package
        assert f"| `{package}` | {declared} | {oldest}, {between}, {newest} |" in page
    project = tomllib.loads((PYTHON / "pyproject.toml").read_text())["project"]
    for package in ("torch", "numpy"):
        assert project["optional-dependencies"][package] == [f"{package}>={OLDEST[package]}"]


@pytest.mark.parametrize("version", ["2.6.0a0+df5bbc0", "2.6.0+cu124", "2.10.0.dev1", "0.0.0", ""])
def test_other_builds_of_a_supported_release_are_accepted(version, monkeypatch, caplog):
    monkeypatch.setattr(_versions, "_installed", lambda _: version)
    _versions.check("tierkeep.torch", "torch")
    assert not caplog.records


#: The old library is a stand-in that has only a version. torch is real, with another version.
TOO_OLD = """
    import importlib, sys, types
    from sys import modules
    import torch

    run, adapter, name, version = sys.argv[1:]
    modules.setdefault(name, types.ModuleType(name)).__version__ = version
    import tierkeep, tierkeep.fsspec

    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"w": torch.ones(2)})
    assert tierkeep.load(run)["w"].tolist() == [1, 1]
    try:
        importlib.import_module(f"tierkeep.{adapter}")
    except ImportError as error:
        assert isinstance(error, tierkeep.InvalidError), error
        print(error)
"""


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("adapter", "module", "version"),
    [
        ("torch", "torch", "2.5.1"),
        ("accelerate", "torch", "2.5.1"),
        ("transformers", "transformers", "4.56.2"),
        ("lightning", "pytorch_lightning", "2.4.0"),
        ("deepspeed", "deepspeed", "0.17.1"),
        ("orbax", "orbax.checkpoint", "0.11.13"),
    ],
)
def test_too_old_library_fails_only_its_adapter(run, adapter, module, version):
    package = re.sub("[._]", "-", module)
    code, out, errors = ended(python(TOO_OLD, run, adapter, module, version))
    assert (code, errors) == (0, "")
    assert out == (
        f"{package} {version} is too old for tierkeep.{adapter}: upgrade it with "
        f'pip install "{package}>={OLDEST[package]}"\n'
    )


@pytest.mark.slow
def test_lightning_adapter_imports_no_adapter_of_another_framework():
    code, out, errors = ended(python("import sys, tierkeep.lightning; print(*sys.modules)"))
    assert code == 0, errors
    assert not {"tierkeep.transformers", "tierkeep.accelerate"} & {*out.split()}


MERELY_IMPORTED = """
import dataclasses, sys, types, tierkeep

@dataclasses.dataclass
class Config:
    rate: float

class Counter:
    def state_dict(self): return dict(vars(self))
    def load_state_dict(self, saved): vars(self).update(saved)

def job(run):
    for step in (1, 2):
        state = {"config": Config(0.1), "counter": Counter(), "rng": tierkeep.Rng()}
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore(state)
            assert getattr(state["counter"], "n", 0) == step - 1
            state["counter"].n = step
            ckpt.step(step, state)
            ckpt.stop_requested()

run, *names = sys.argv[1:]
sys.modules.update(dict.fromkeys(names))
job(f"{run}/blocked")
sys.modules.update({name: types.ModuleType(name) for name in names})
job(f"{run}/empty")
sys.modules["jax"].Array = sys.modules["torch"].Tensor = type("Array", (), {})
job(f"{run}/half")
"""


@pytest.mark.slow
def test_library_that_is_blocked_or_half_imported_harms_nothing(run, monkeypatch):
    monkeypatch.setenv("TIERKEEP_QUIET", "1")
    sources = "".join(file.read_text() for file in (PYTHON / "tierkeep").rglob("*.py"))
    lookups = r'(?:modules\[|modules\.get\(|if_has\()"([\w.]+)"|"([\w.]+)" (?:not )?in sys\.modules'
    names = {"".join(groups) for groups in re.findall(lookups, sources)}
    own = {"tierkeep", *sys.stdlib_module_names}
    others = [name for name in names if name.partition(".")[0] not in own]
    command = [sys.executable, "-c", MERELY_IMPORTED, run, *others]
    done = subprocess.run(command, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr


def test_ranks_are_found_in_a_jax_without_is_initialized(monkeypatch):
    import jax

    monkeypatch.delattr(jax.distributed, "is_initialized")
    assert jax_job.processes() is None
    monkeypatch.setattr(jax, "process_index", lambda: 1)
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    monkeypatch.setattr(jax._src.distributed.global_state, "client", object())
    assert jax_job.processes() == (1, 2)


def test_missing_private_name_is_reported_with_its_library(monkeypatch, caplog):
    monkeypatch.setattr(_versions, "_installed", lambda _: "9.1")
    loop = type("Loop", (), {"_early": property(lambda _: 1 / 0)})()
    _versions.require_names("lightning", loop, "_early")
    with pytest.raises(InvalidError, match=r"lightning 9\.1 has no Loop\._gone, .*: upgrade"):
        _versions.require_names("lightning", loop, "_early", "_gone")
    _versions.expect_names("lightning", loop, "_gone", effect="it is slow")
    assert "has no Loop._gone, so it is slow" in caplog.text


def test_moved_module_is_reported_with_its_library_and_adapter(monkeypatch):
    monkeypatch.setattr(_versions, "_installed", lambda _: "9.1")
    message = r"tierkeep.torch does not work with torch 9\.1 \(.*gone.*\): upgrade tierkeep"
    for code in ("import torch.gone", "from torch.nn import gone", "import torch; torch.nn.gone"):
        with (
            pytest.raises(InvalidError, match=message) as raised,
            _versions.importing("tierkeep.torch", "torch"),
        ):
            exec(code)
        assert isinstance(raised.value, ImportError)
    with pytest.raises(ModuleNotFoundError), _versions.importing("tierkeep.torch", "torch"):
        exec("import torch_gone")
