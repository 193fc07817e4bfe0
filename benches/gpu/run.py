"""Tests and measures tierkeep on this machine's GPUs, and writes gpu.md and gpu.log.

  tests  the CUDA tests, and `tierkeep doctor --devices`
  jobs   real jobs, which must end with the weights of their plain scripts after two kills
  speed  saves and resumes beside DMA, DCP, torch.load and Orbax
  ranks  saves and restores under DDP and FSDP2, if there are several GPUs

It needs no network, no Rust and no root. The exit code is 1 after a wrong result, a failure or a
hang. A missed target is only reported.
"""

from __future__ import annotations

import argparse
import os
import resource
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

import jobs
import machine
import speed
import suite
from launch import Launcher, Variables, script
from parts import Part, Runner
from report import Report

PARTS = ["tests", "jobs", "speed", "ranks"]
#: The time that is kept for ending the processes and for deleting their files.
CLEANUP_S = 15


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART", help="default: all, or those of --jobs and --tools")
    listed = {"type": lambda text: text.split(","), "default": [], "metavar": "A,B"}
    add("--jobs", **listed, help=f"with or without their suffix: {', '.join(jobs.NAMES)}")
    add("--tools", **listed, help=f"of the part speed: {', '.join(speed.TOOLS)}")
    add("--wheel", type=Path, help="is installed in a temporary folder; default: none")
    add("--commit", help="the commit of the wheel; default: what git reports")
    add("--out", type=Path, default=machine.ROOT / "build/reports", metavar="DIR")
    add("--gb", type=float, default=8, help="the size of the benchmarks' state; default: 8")
    add("--seconds", type=float, help="the time limit of the run; default: 480")
    add("--profile", action="store_true", help="log profiles of tierkeep's saves and resumes")
    add("--simulated", action="store_true", help="test these scripts with tiny sizes and no GPU")
    args = parser.parse_args()
    known = {"parts": PARTS, "tools": speed.TOOLS}
    known["jobs"] = [*jobs.NAMES, *(job.name for job in jobs.JOBS)]
    for kind, names in known.items():
        if unknown := set(getattr(args, kind)) - set(names):
            parser.error(f"unknown {kind}: {', '.join(unknown)}; choose from {', '.join(names)}")
    if args.wheel and not args.wheel.is_file():
        parser.error(f"the wheel {args.wheel} does not exist")
    args.parts = args.parts + ["jobs"] * bool(args.jobs) + ["speed"] * bool(args.tools) or PARTS
    return args


def prepare(args: argparse.Namespace, folder: Path) -> Variables:
    """Sets the variables of all processes. Returns those that give one the simulated GPUs."""
    for name in ("TIERKEEP_EVERY", "TIERKEEP_CAPTURE", "PYTHONDONTWRITEBYTECODE"):
        os.environ.pop(name, None)
    os.environ.update(PYTHONUNBUFFERED="1", PYTHONFAULTHANDLER="1", HF_HUB_OFFLINE="1")
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # A process that hangs gets SIGABRT.
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", str(folder / "inductor"))
    paths = filter(None, os.getenv("PYTHONPATH", "").split(os.pathsep))
    os.environ["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths))
    os.environ["PATH"] = machine.prepend("PATH", Path(sys.executable).parent)
    if args.wheel:
        machine.install(args.wheel, folder / "package")
    if not args.simulated:
        return {}
    os.environ.update(GPU_REPORT_SIMULATED="1", CUDA_VISIBLE_DEVICES="", JAX_PLATFORMS="cpu")
    os.environ["OMP_NUM_THREADS"] = "1"
    (location := folder / "simulation").mkdir()
    shutil.copy(machine.ROOT / "python/tests/fake_cuda.py", location / "sitecustomize.py")
    return {"PYTHONPATH": machine.prepend("PYTHONPATH", location)}


def run(args: argparse.Namespace, runner: Runner, simulation: Variables) -> None:
    report, gpus = runner.report, []
    patience = 4 if simulation else 1

    def find_gpus(launcher: Launcher) -> str:
        process = launcher.run(script("machine.py"), simulation)
        process.check()
        gpus.extend((found := process.results())["gpus"])
        assert gpus, "torch finds no CUDA device; --simulated tests these scripts without one"
        report.facts["GPU"] = f"{len(gpus)} x {gpus[0]}, CUDA {found['cuda']}"
        return f"tierkeep is in {Path(found['package']).parent}"

    runner.run([[Part("setup", {"devices": find_gpus}, 120 * patience)]])
    if not gpus:
        return
    size = 0 if simulation else args.gb
    benchmarks = speed.Benchmarks(report.figures, size, len(gpus), simulation, args.profile)
    stages = [
        [
            suite.part(simulation, 180 * patience),
            jobs.part(args.jobs, len(gpus), simulation, 180 * patience),
        ],
        [Part("speed", benchmarks.tools(args.tools), 120 * patience)],
        [Part("ranks", benchmarks.wrappers(), 90 * patience)],
    ]
    runner.run([[part for part in stage if part.name in args.parts] for stage in stages])


def main() -> int:
    args, begun = parse(), time.monotonic()
    (out := args.out.resolve()).mkdir(parents=True, exist_ok=True)
    report, log = Report(out / "gpu.md", args.simulated), out / "gpu.log"
    log.write_text("The GPU is simulated, so no time in this log is real.\n" * args.simulated)
    runner = Runner(report, log, (args.seconds or (3000 if args.simulated else 480)) - CLEANUP_S)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, runner.stop)
    with tempfile.TemporaryDirectory(prefix="tk-gpu-") as folder:
        simulation = prepare(args, Path(folder))
        report.facts = machine.describe(args.commit, args.wheel)
        run(args, runner, simulation)
    report.facts["/dev/shm"] += f"; {shutil.disk_usage('/dev/shm').free / 2**30:.1f} GiB afterwards"
    report.facts["Time"] = f"{time.monotonic() - begun:.0f} s"
    print(f"\n{report.write()}\nThe report is {report.path}, and the log is {log}.")
    return int(report.verdict in ("FAILED", "not finished"))


if __name__ == "__main__":
    sys.exit(main())
