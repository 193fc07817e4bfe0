"""Makes the manual's pictures of the status page and of the report, from a real run.

    .venv/bin/python docs/site/pictures.py

It needs `chromium` on the PATH, and takes about 90 seconds. A folder stands in for the bucket.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from PIL import Image, ImageChops

DOCS = Path(__file__).parents[1]
COMMAND = Path(sys.executable).with_name("tierkeep")
WINDOW, MARGIN = "1100,1400", 16
#: The first two starts are killed at these steps. The third one is still training in the pictures.
KILLS = (237, 518)
SHOWN_STEP = 1120
DOWNTIME_S = 5

#: Arguments: the run, its disk, the agent's socket, and the step at which to crash.
TRAIN = """
import os, signal, sys, time
import numpy as np
import tierkeep

run, disk, agent, kill_at = sys.argv[1:]
state = {"weights": np.zeros(4 << 20, np.float32)}
schedule = {"every": 20, "disk_every": 100, "object_every": 200}
with tierkeep.Checkpointer(run, disk=disk, agent=agent, **schedule) as ckpt:
    for step in ckpt.loop(state, 2000):
        state["weights"][step] = step
        time.sleep(0.05)
        print(step, flush=True)
        if step == int(kill_at):
            os.kill(os.getpid(), signal.SIGKILL)
"""


@contextlib.contextmanager
def running(*command: str | Path) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def screenshot(url: str, target: Path) -> None:
    """Writes the page without its empty margins, and with few colors to keep the file small."""
    with tempfile.TemporaryDirectory() as profile:
        flags = ["--headless", "--disable-gpu", "--disable-quic", "--no-first-run"]
        flags += [
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
        ]
        flags += [
            "--hide-scrollbars",
            "--virtual-time-budget=1500",
            f"--window-size={WINDOW}",
        ]
        flags += [f"--user-data-dir={profile}", f"--screenshot={profile}/page.png"]
        if os.geteuid() == 0:
            flags.append("--no-sandbox")  # Chromium does not start as root without it.
        subprocess.run(["chromium", *flags, url], check=True, capture_output=True, timeout=120)
        page = Image.open(f"{profile}/page.png").convert("RGB")
    background = Image.new("RGB", page.size, page.getpixel((0, page.height - 1)))
    *_, bottom = ImageChops.difference(page, background).getbbox()
    page = page.crop((0, 0, page.width, min(bottom + MARGIN, page.height)))
    page.quantize(128, Image.Quantize.FASTOCTREE).save(target, optimize=True)


def make_pictures(folder: Path, ram: Path) -> None:
    address, agent = f"127.0.0.1:{free_port()}", ram / "agent.sock"
    run, disk = f"file://{folder}/bucket/gpt", folder / "disk"
    settings = ["--ram-dir", ram, "--socket", agent, "--state-dir", folder / "agent"]
    settings += ["--http", address, "--node", "node-1", "--ram-bytes-max", "256MiB"]
    train = [sys.executable, "-c", TRAIN, run, disk, agent]
    with running(COMMAND, "agent", *settings):
        for step in KILLS:
            killed = subprocess.run([*train, str(step)], stdout=subprocess.DEVNULL)
            assert killed.returncode == -signal.SIGKILL
            time.sleep(DOWNTIME_S)
        with running(*train, "0") as job:
            assert f"{SHOWN_STEP}\n" in job.stdout  # This reads until the job reaches that step.
            report = folder / "report.html"
            subprocess.run([COMMAND, "report", run, "--ram-dir", ram, "--html", report], check=True)
            screenshot(f"http://{address}/", DOCS / "clusters" / "status.png")
    screenshot(report.as_uri(), DOCS / "guides" / "report.png")


if __name__ == "__main__":
    if shutil.which("chromium") is None:
        sys.exit("chromium is not on the PATH: install it, for example with `apt install chromium`")
    with (
        tempfile.TemporaryDirectory(prefix="") as folder,
        tempfile.TemporaryDirectory(dir="/dev/shm", prefix="tierkeep-") as ram,
    ):
        make_pictures(Path(folder), Path(ram))
