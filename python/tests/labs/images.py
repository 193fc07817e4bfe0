"""Builds the images of the agent and of the example's trainer, and runs one through the other.

`make test-images`, as root, with buildah: some twenty minutes on two cores. Where no registry
answers, the base images are made from Debian's packages and this machine's Rust. TIERKEEP_IMAGE and
TIERKEEP_TRAINER_IMAGE name images that are there already.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import ports
from chart import ROOT, render, settings_text
from polling import until

# As it works in containers too: no storage driver that wants a mount, no namespaces.
ENV = os.environ | {"BUILDAH_ISOLATION": "chroot", "STORAGE_DRIVER": "vfs"}
UID = 9177
AUTHORITIES = "etc/ssl/certs/ca-certificates.crt"


def run(*words: str, cwd: Path | None = None) -> str:
    done = subprocess.run(words, env=ENV, cwd=cwd, stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.strip()


def commit(root: Path, name: str, *config: str) -> None:
    container = run("buildah", "from", "scratch")
    run("buildah", "copy", "--quiet", container, str(root), "/")
    run("buildah", "config", *config, container)
    run("buildah", "commit", "--quiet", "--rm", container, name)


def rust_base(place: Path, name: str) -> None:
    """What the official slim image has: gcc, authorities, rustup and one toolchain."""
    root = place / "rust"
    packages = "--include=gcc,libc6-dev,ca-certificates"
    run("debootstrap", "--variant=minbase", packages, "bookworm", str(root))
    version = re.findall(r":([\d.]+)", name)[0]
    sysroot = Path(run("rustc", "--print", "sysroot", cwd=ROOT)).resolve()
    shutil.copytree(
        sysroot, root / f"usr/local/rustup/toolchains/{version}-x86_64-unknown-linux-gnu",
        symlinks=True, ignore=shutil.ignore_patterns("share"),
    )  # fmt: skip
    shutil.copytree(Path(shutil.which("rustup") or "").parent, root / "usr/local/cargo/bin")
    shutil.copy(f"/{AUTHORITIES}", root / AUTHORITIES)
    path = "/usr/local/cargo/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    variables = {"PATH": path, "RUSTUP_HOME": "/usr/local/rustup", "RUST_VERSION": version}
    variables |= {"CARGO_HOME": "/usr/local/cargo", "PIP_CERT": f"/{AUTHORITIES}"}
    # The test is about the images, and optimization would take most of its time.
    quick = {"OPT_LEVEL": "0", "LTO": "off", "DEBUG": "false"}
    variables |= {f"CARGO_PROFILE_RELEASE_{key}": value for key, value in quick.items()}
    commit(root, name, *(f"--env={key}={value}" for key, value in variables.items()))


def distroless_base(place: Path, name: str) -> None:
    """The C and C++ libraries, and authorities: no shell."""
    root, packages = place / "distroless", place / "packages"
    packages.mkdir()
    names = "libc6 libgcc-s1 libstdc++6 libgomp1 libssl3 ca-certificates base-files netbase tzdata"
    run("apt-get", "download", "-qq", *names.split(), cwd=packages)
    for package in packages.iterdir():
        run("dpkg-deb", "--extract", str(package), str(root))
    (root / AUTHORITIES).parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(f"/{AUTHORITIES}", root / AUTHORITIES)
    commit(root, name, "--user=65532")


def python_base(place: Path, name: str) -> None:
    """`python` and `pip`, which may install for the whole system. It is Debian's version."""
    root = place / "python"
    packages = "--include=python3-pip,python-is-python3"
    run("debootstrap", "--variant=minbase", packages, "bookworm", str(root))
    shutil.copy(f"/{AUTHORITIES}", root / AUTHORITIES)
    path = "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    commit(root, name, path, "--env=PIP_BREAK_SYSTEM_PACKAGES=1", f"--env=PIP_CERT=/{AUTHORITIES}")


def build(place: Path, file: str, tag: str, *options: str) -> str:
    makers = {"rust": rust_base, "distroless": distroless_base, "python": python_base}
    for base in re.findall(r"^FROM (\S+)", (ROOT / file).read_text(), re.M):
        pull = ["buildah", "pull", "--quiet", "--policy=missing", base]
        if subprocess.run(pull, env=ENV, capture_output=True).returncode != 0:
            print(f"no registry has {base}: making it from Debian's packages", flush=True)
            next(make for word, make in makers.items() if word in base)(place, base)
    words = ["buildah", "build", "--pull=never", "--network=host", "--file", file, *options]
    subprocess.run([*words, f"--tag={tag}", "."], cwd=place / "source", env=ENV, check=True)
    return tag


def train(image: str, sockets: Path, destination: Path, steps: int) -> str:
    """Runs the example in a new container, which sees only the agent's socket."""
    variables = {"WORLD_SIZE": 1, "JOB_COMPLETION_INDEX": 0, "DEST": destination, "STEPS": steps}
    variables["COORDINATOR"] = f"127.0.0.1:{ports.reserve()}"
    options = [f"--env={name}={value}" for name, value in variables.items()]
    # With the identity `kernel`, trainers have the agent's user.
    options += [f"--user={UID}:{UID}", f"--volume={sockets}:/run/tierkeep:ro"]
    options.append("--hostname=localhost")  # Gloo looks up the host's name.
    container = run("buildah", "from", "--pull=never", image)
    try:
        return run("buildah", "run", *options, container, "--", "python", "train_jax.py")
    finally:
        run("buildah", "rm", container)


def serve(image: str, trainer: str, place: Path) -> None:
    """The container has the settings, the user and the directories that the chart gives it."""
    names = {name: place / name for name in ("ram", "disk", "socket")}
    values = {name: {"hostPath": str(path)} for name, path in names.items()}
    values["ram"]["bytes"] = "256Mi"
    alone = {"peers": {"enabled": False}, "node": {"watch": False}}
    found = render(values | alone | {"agent": {"identity": "kernel", "listen": "0.0.0.0"}})
    (place / "agent.toml").write_text(settings_text(found))
    (place / "control").mkdir()
    for path in (*names.values(), place / "control"):
        path.mkdir(exist_ok=True)
        os.chown(path, UID, UID)
    place.chmod(0o755)
    volumes = [f"--volume={path}:{path}" for path in names.values()]
    volumes += [f"--volume={place}/control:/run/tierkeep-control"]
    volumes += [f"--volume={place}/agent.toml:/etc/tierkeep/agent.toml:ro"]
    container = run("buildah", "from", "--pull=never", image)
    words = [
        "buildah",
        "run",
        f"--user={UID}:{UID}",
        *volumes,
        container,
        "--",
        "tierkeep",
        "agent",
    ]
    agent = subprocess.Popen(words, env=ENV)
    try:
        socket = names["socket"] / "agent.sock"
        until(lambda: socket.exists() or agent.poll() is not None, "the agent's socket")
        assert socket.exists(), "the agent has exited"
        for steps, expected in ((100, "starts after step 0"), (200, "starts after step 100 from")):
            output = train(trainer, names["socket"], names["disk"] / "run", steps)
            print(output, flush=True)
            assert expected in output and "agent.sock" in output
    finally:
        agent.terminate()
        agent.wait(60)
        run("buildah", "rm", container)


def main() -> None:
    missing = [name for name in ("buildah", "debootstrap") if shutil.which(name) is None]
    if os.geteuid() != 0 or missing:
        sys.exit(f"error: this needs root and {' and '.join(missing) or 'its rights'}")
    with tempfile.TemporaryDirectory(prefix="tierkeep-images-") as place:
        run("git", "clone", "--quiet", str(ROOT), f"{place}/source")
        image = os.environ.get("TIERKEEP_IMAGE") or build(
            Path(place), "node-agent/Containerfile", "tierkeep-agent:test"
        )
        # JAX, because PyPI has it: torch for CPUs comes from an index of its own.
        file, framework = "examples/kubernetes/Containerfile", "--build-arg=FRAMEWORK=jax"
        trainer = os.environ.get("TIERKEEP_TRAINER_IMAGE") or build(
            Path(place), file, "trainer:test", framework
        )
    with tempfile.TemporaryDirectory(prefix="tierkeep-test-", dir="/dev/shm") as place:
        serve(image, trainer, Path(place))
    print(f"{trainer} has saved and resumed through the agent in {image}")


if __name__ == "__main__":
    main()
