"""`tierkeep run` around a command that only waits, so that a test can act as the trainer."""

import contextlib
import json
import os
import signal
import subprocess
from pathlib import Path

import ports
from agents import COMMAND

WAITING = ("sh", "-c", 'echo "started [$TIERKEEP_RESUME_FROM]"; read code; exit $code')
DONE = ("--steps", "step-{step}", "--done", "DONE")


class Wrapper:
    def __init__(self, run, folder, *flags, command=WAITING, before=(), **variables):
        words = [*before, COMMAND, "run", run, "--folder", folder, "--warn-after=0s", *flags]
        self.folder, self.log = Path(folder), ""
        self.process = subprocess.Popen(
            [*map(str, words), "--", *command],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, env=os.environ | variables, process_group=0,
        )  # fmt: skip

    def expect(self, text):
        """Waits for the next line that contains `text`."""
        for line in self.process.stdout:
            print(line, end="")
            self.log += line
            if text in line:
                return line
        raise AssertionError(f"no {text!r} in:\n{self.log}")

    def started(self):
        """The name of the step that the command is to resume from."""
        path = self.expect("started [").partition("[")[2].removesuffix("]\n")
        return path and str(Path(path).relative_to(self.folder))

    def exit(self, code):
        print(code, file=self.process.stdin, flush=True)

    def wait(self):
        with self.process:
            print(rest := self.process.stdout.read())
        self.log += rest
        return self.process.returncode

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.wait()


def end(*wrappers, code=0, is_saved=True):
    for wrapper in wrappers:
        wrapper.exit(code)
    assert [wrapper.wait() for wrapper in wrappers] == [code or int(not is_saved)] * len(wrappers)


def start(run, folders, *flags, resumes=""):
    """One wrapper for each folder, as the nodes of a job that share the run's directory."""
    job = (f"--nodes={len(folders)}", f"--coordinator=127.0.0.1:{ports.reserve()}", *flags)
    nodes = [Wrapper(run, it, f"--node-rank={rank}", *job) for rank, it in enumerate(folders)]
    assert [node.started() for node in nodes] == [resumes] * len(nodes)
    return nodes


def start_in_lab(nodes, run, *flags, resumes="", **variables):
    """The same on lab nodes, with a launcher's variables. Each node's folder is disk/out."""
    lab = nodes[0].lab
    variables |= {"NNODES": str(len(nodes)), "MASTER_ADDR": nodes[0].name}
    variables |= {"TIERKEEP_STATE_DIR": str(lab.root / "home")}
    out = lab.here / "disk/out"
    wrappers = [
        Wrapper(run, out, *flags, before=node.command(), NODE_RANK=str(rank), **variables)
        for rank, node in enumerate(nodes)
    ]
    assert [wrapper.started() for wrapper in wrappers] == [resumes] * len(nodes)
    return wrappers


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode("latin-1"))


def read(folder):
    files = {str(path.relative_to(folder)): path for path in folder.rglob("*") if path.is_file()}
    return {k: v.read_bytes().decode("latin-1") for k, v in files.items() if ".tierkeep" not in k}


def aside(folder):
    return {k: v for part in folder.glob(".tierkeep/aside/*") for k, v in read(part).items()}


def step(number, **files):
    files = files or {"weights": f"weights {number}"}
    return {f"step-{number}/{name}": text for name, text in (files | {"DONE": ""}).items()}


def tierkeep(*words, code=0):
    done = subprocess.run([COMMAND, *map(str, words)], capture_output=True, text=True)
    assert done.returncode == code, done.stderr
    return done.stderr if code else done.stdout


def saved_steps(run):
    return sorted({it["step"] for it in json.loads(tierkeep("ls", run, "--json"))["steps"]})
