"""Installs tierkeep as a user would, and runs the README's script outside the checkout.

The script runs once without interruption, and once with a kill and a restart. Both must end with
the same loss. Run this with the Python to check, which needs torch. The arguments are for pip:

    python scripts/check_install.py --no-index --find-links build/dist tierkeep
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

README = Path(__file__).resolve().parent.parent / "README.md"


def output(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True).strip()


def check_readme_script() -> None:
    script = re.findall(r"^```python\n(.*?)^```", README.read_text(), re.M | re.S)[0]
    expected = output(sys.executable, "-c", script.replace("ckpt/gpt", "unkilled")).splitlines()
    # It waits after its first loss, so that it cannot finish before the signal arrives.
    waiting = re.sub(r'(?m)^( +)print\(f"step .*', r"\g<0>\n\1input()", script)
    command = [sys.executable, "-u", "-c", waiting]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:
        assert job.stdout
        first = [job.stdout.readline().strip() for _ in range(2)]
        job.kill()
    assert first == expected[:2], first
    resumed = output(sys.executable, "-c", script).splitlines()
    assert resumed[0] != expected[0] and resumed[-1] == expected[-1], (resumed, expected)
    tierkeep = Path(sys.executable).with_name("tierkeep")
    output(tierkeep, "verify", "ckpt/gpt")
    python = f"Python {sys.version.split()[0]}{sys.abiflags}"
    print(f"{output(tierkeep, '--version')}, {python}: {resumed[0]}, {resumed[-1]}")


def main(pip_arguments: list[str]) -> None:
    pip = [sys.executable, "-m", "pip", "install", "--force-reinstall", "--no-cache-dir"]
    output(*pip, "--root-user-action=ignore", *pip_arguments)
    os.environ.pop("PYTHONPATH", None)
    with tempfile.TemporaryDirectory() as work, tempfile.TemporaryDirectory(dir="/dev/shm") as ram:
        os.environ.update(TIERKEEP_RAM_DIR=ram, TIERKEEP_AGENT="off")
        os.chdir(work)
        check_readme_script()


if __name__ == "__main__":
    main(sys.argv[1:])
