"""The lab's images, made without a registry or a container engine.

Each follows the last stage of its Containerfile. The base image is a stand-in made of this
machine's files, and what the Containerfile compiles or installs comes from the local build and the
virtual environment. `make test-images` runs those steps too.
"""

from __future__ import annotations

import hashlib
import json
import os
import platform
import re
import shutil
import site
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import yaml
from chart import CHART, EXAMPLES, ROOT

import tierkeep

TOOLS = Path(sys.prefix, "kube").resolve()
LABS = Path(__file__).resolve().parents[1]
AGENT = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug" / "tierkeep"


def shared_folders() -> list[Path]:
    """Python and its packages. PyTorch is too large to copy, so trainers mount these at /host."""
    packages = [entry for entry in sys.path if entry.endswith("site-packages")]
    folders = ["/usr", sys.prefix, sys.base_prefix, *site.getsitepackages(), *packages, LABS]
    folders += [Path(tierkeep.__file__).resolve().parents[1]]
    folders += [Path(tierkeep._tierkeep.__file__).resolve().parent]
    found = {Path(folder) for folder in folders if os.path.isdir(folder)}
    return sorted(folder for folder in found if found.isdisjoint(folder.parents))


def _inside(root: Path, path: str | Path) -> Path:
    inside = root / Path(path).relative_to("/")
    inside.parent.mkdir(parents=True, exist_ok=True)
    return inside


def _base(root: Path) -> Path:
    _inside(root, "/etc/passwd").write_text("root:x:0:0::/:/sbin/nologin\n")
    _inside(root, "/var/run").symlink_to("/run")
    certificates = "/etc/ssl/certs/ca-certificates.crt"
    shutil.copy(certificates, _inside(root, certificates))
    (root / "run").mkdir()
    (root / "tmp").mkdir()
    (root / "tmp").chmod(0o1777)
    return root


def _follow(containerfile: Path, root: Path, env: list[str]) -> dict[str, Any]:
    """Applies the last stage to `root`, and returns the image's configuration."""
    config: dict[str, Any] = {"Env": env}
    stage = containerfile.read_text().replace("\\\n", "").rpartition("\nFROM ")[2]
    for instruction, rest in re.findall(r"^([A-Z]+) (.*)$", stage, re.M):
        match instruction, rest.split():
            case "COPY", ["--from=build", "/src/target/dist/tierkeep", target]:
                subprocess.run(["strip", "-o", _inside(root, target), AGENT], check=True)
            case "COPY", ["--from=build", source, target]:
                shutil.copy(ROOT / Path(source).relative_to("/src"), _inside(root, target))
            case "COPY", [*sources, folder]:
                for source in sources:
                    shutil.copy(ROOT / source, _inside(root, Path(folder, Path(source).name)))
            case "ENV", pairs:
                config["Env"] += pairs
            case "USER", [user]:
                config["User"] = user
            case "WORKDIR", [folder]:
                config["WorkingDir"] = folder
            case "ENTRYPOINT" | "CMD", _:
                config[instruction.title()] = json.loads(rest)
            case _:
                is_known = instruction in ("ARG", "EXPOSE") or "pip install" in rest
                assert is_known, f"{containerfile}: the lab cannot follow {instruction} {rest}"
    return config


def _pack(root: Path, config: dict[str, Any], *tags: str) -> dict[str, Any]:
    """Replaces `root` by a layer and a configuration. Returns their entry in the manifest."""
    layer, file = root.with_suffix(".tar"), root.with_suffix(".json")
    subprocess.run(["tar", "-C", root, "-cf", layer, "."], check=True)
    shutil.rmtree(root)
    digest = hashlib.sha256(layer.read_bytes()).hexdigest()
    image = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    file.write_text(json.dumps(image))
    return {"Config": file.name, "RepoTags": tags, "Layers": [layer.name]}


def _busybox(root: Path) -> dict[str, Any]:
    """The chart's `prepare.image`, and the sandbox of every pod."""
    program = shutil.copy(TOOLS / "bin/busybox", _inside(root, "/bin/busybox"))
    for name in {*subprocess.check_output([program, "--list"], text=True).split()} - {"busybox"}:
        (root / "bin" / name).symlink_to("busybox")
    tag = yaml.safe_load((CHART / "values.yaml").read_text())["prepare"]["image"]
    return _pack(root, {"Env": ["PATH=/bin"], "Cmd": ["sleep", "2147483647"]}, tag, "pause:lab")


def _agent(root: Path) -> dict[str, Any]:
    """Like distroless, the base has the C libraries and no shell."""
    for library in re.findall(r"\s(/\S+)", subprocess.check_output(["ldd", AGENT], text=True)):
        shutil.copy(library, _inside(root, library))
    config = _follow(ROOT / "node-agent/Containerfile", root, [])
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
    return _pack(root, config, f"tierkeep-agent:{version}", "tierkeep-agent:next")


def _trainer(root: Path) -> dict[str, Any]:
    for folder in shared_folders():
        _inside(root, folder).symlink_to(f"/host{folder}")
    for name in ("bin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    env = [f"PATH={sys.prefix}/bin:/usr/bin", "OMP_NUM_THREADS=1"]
    config = _follow(EXAMPLES / "Containerfile", root, env)
    return _pack(root, config, "trainer:torch", "trainer:jax")


def build(archive: Path) -> None:
    """Writes all images, in the format of `docker save`."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as work:
        manifest = [make(_base(Path(work, make.__name__))) for make in (_busybox, _agent, _trainer)]
        Path(work, "manifest.json").write_text(json.dumps(manifest))
        subprocess.run(["tar", "-C", work, "-cf", archive, *os.listdir(work)], check=True)
