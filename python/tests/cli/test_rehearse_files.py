"""A rehearsal changes no existing file, and the script reads back what it has written."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from rehearsals import NUMPY, files, python, rehearse

from tierkeep._cli.rehearse.startup import _tierkeep_files

#: Makes a few random changes in each folder, and prints the files that it then expects.
CHANGES = """
import os, pickle, random, shutil
from pathlib import Path

assert pickle.loads(pickle.dumps([open, os.remove])) == [open, os.remove]
for folder in sorted(Path.cwd().iterdir()):
    os.chdir(folder)
    choose, present = random.Random(folder.name).choice, {"a", "b", "sub/c"}
    for n in range(6):
        old = choose(sorted(present))
        other = choose(sorted({"a", "b", "sub/c", "d", "sub/e"} - {old}))
        kind = choose(range(9))
        if kind == 0:
            with open(file=old, mode=choose(["w", "a", "r+"])) as file:
                file.write(str(n))
        elif kind == 1:
            os.write(os.open(old.encode(), choose([os.O_RDWR, os.O_WRONLY | os.O_TRUNC])), b"os")
        elif kind == 2:
            os.truncate(old, 2)
        elif kind == 3:
            present.add(shutil.copy2(old, other))
        elif kind == 4:
            choose([os.rename, Path.replace, shutil.move])(Path(old), other)
            present = present - {old} | {other}
        elif kind == 5:
            if other in present:
                Path(other).unlink()
            os.link(old, other)
            os.remove(old)
            present = present - {old} | {other}
        elif kind == 6:
            shutil.rmtree("sub")
            os.mkdir("sub")
            with open("sub/c", "x") as file:
                file.write("again")
            present = present - {"sub/e"} | {"sub/c"}
        elif kind == 7:
            Path("latest").write_text("through a link")
            present.add("a")
        else:
            os.remove(old, dir_fd=os.open(".", os.O_RDONLY))
            with open(old, "a") as file:
                file.write("new log")
        print(folder.name, kind, {name: Path(name).read_text() for name in sorted(present)})
        print(sorted(os.listdir()), sorted(Path("sub").glob("*")))
"""

MODELS = """
import torch
from safetensors.torch import load_file, save_file

tensors = {"w": torch.rand(1)}
torch.save(tensors, "best.pt")
save_file(tensors, "best.safetensors")
assert torch.load("best.pt", mmap=True) == load_file("best.safetensors") == tensors
if hasattr(torch.jit, "save"):  # Only older releases have it.
    torch.jit.save(torch.jit.script(torch.nn.ReLU()), "best.pt")
    torch.jit.trace(torch.nn.ReLU(), tensors["w"]).save("best.pt")
tensors["w"].numpy().tofile("best.pt")
torch.UntypedStorage.from_file("best.pt", True, 4).fill_(1)
torch.serialization.save(obj=tensors, f="best.pt")
torch.PyTorchFileWriter("best.pt").write_end_of_file()
with torch.profiler.profile() as profile:
    torch.ones(1)
profile.export_chrome_trace("best.pt")
"""


@pytest.mark.parametrize("other_file_system", [False, True])
def test_random_changes_reach_only_copies(
    other_file_system: bool, tmp_path: Path, ram: Path
) -> None:
    for folder in (tmp_path / side / str(n) for side in ("plain", "kept") for n in range(50)):
        (folder / "sub").mkdir(parents=True)
        (folder / "latest").symlink_to("a")
        for name in ("a", "b", "sub/c"):
            (folder / name).write_text(f"{name} as it was")
    copies = (ram if other_file_system else tmp_path) / "tierkeep-rehearsal-files"
    copies.mkdir()
    startup = os.path.dirname(_tierkeep_files.__file__)
    variables = os.environ | {_tierkeep_files.COPIES: str(copies), "PYTHONPATH": startup}
    before, command = files(tmp_path / "kept"), [sys.executable, "-c", CHANGES]
    seen = subprocess.check_output(command, cwd=tmp_path / "kept", env=variables).splitlines()
    assert before.items() <= files(tmp_path / "kept").items()
    assert seen == subprocess.check_output(command, cwd=tmp_path / "plain").splitlines()


@pytest.mark.long
@pytest.mark.parametrize("keeps_path", [True, False])
def test_existing_models_stay(keeps_path: bool, tmp_path: Path, ram: Path) -> None:
    for name in ("best.pt", "best.safetensors"):
        (tmp_path / name).write_text("trained for a week")
    command = python(MODELS + NUMPY)
    if not keeps_path:
        late = MODELS.replace("tensors =", "import tierkeep; tensors =", 1)
        command = ["--", "env", "PYTHONPATH=", *python(late + NUMPY)[1:]]
    assert rehearse(tmp_path, ram, *command)["verdict"] == "exact"
