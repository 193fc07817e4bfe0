"""The demo: a training job is killed again and again, and nobody can tell from its losses.

The job of `train.py` runs three times with the same seed. The first time it is killed with SIGKILL
inside a save and resumes from RAM; killed again, with the RAM tier wiped, and resumes from disk;
killed a third time, and each tier's copy is damaged by one flipped byte, so that neither is whole,
and it resumes from what is good of both. The second time the node has an agent: killed right after
a save, the job loses nothing, for the agent carries that step to disk with nobody training; then
the agent is killed, and the job goes on with the next one. The third time nothing happens to it.
Every loss of all runs must be equal, to the last bit.
"""

from __future__ import annotations

import argparse
import glob
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import report
from agent import Agent
from ranks import WORLD, Failed, Ranks

STEPS = 160
EVERY = 10
KILL_DELAY_MS_MAX = 20.0
PROBLEMS_SHOWN_MAX = 10
SEAL_SECONDS_MAX = 60.0
SHARED_MEMORY = Path("/dev/shm")
#: What a demo leaves in its folder, and the next one deletes.
OWN_FILES = {"interrupted", "hosted", "uninterrupted", "journal", "logs", "loss.png"}


class Demo:
    def __init__(self, home: Path, ram: Path, seed: int) -> None:
        self.home, self.ram, self.seed = home, ram, seed
        self.chance = random.Random(seed)
        self.dest = home / "interrupted"
        self.starts = 0
        #: What `TIERKEEP_AGENT` says to the job.
        self.agent = "off"
        self.problems: list[str] = []

    def start(self, run: str, hangs_at: int | None = None) -> Ranks:
        self.starts += 1
        arguments = [str(self.home / run), "--journal", str(self.journal(run))]
        arguments += ["--steps", str(STEPS), "--every", str(EVERY), "--seed", str(self.seed)]
        if hangs_at is not None:
            arguments += ["--hang-at", str(hangs_at)]
        self.journal(run).mkdir(parents=True, exist_ok=True)
        logs = self.home / "logs" / f"start-{self.starts}"
        return Ranks(arguments, self.ram, logs, self.agent)

    def journal(self, run: str) -> Path:
        return self.home / "journal" / run

    def run(self) -> int:
        self.run_with_kills()
        self.run_with_an_agent()
        show("\n3. uninterrupted: the same job, to compare with")
        self.finish(self.start("uninterrupted"))
        show("   done")
        return self.judge()

    def run_with_kills(self) -> None:
        show(f"\n1. interrupted: {STEPS} steps, saved every {EVERY}")
        self.die_in_a_save(self.start("interrupted"), around=40)
        ranks = self.start("interrupted")
        self.expect_tiers(ranks, ["ram", "ram"])

        self.die_in_a_save(ranks, around=80)
        empty(self.ram)
        show("   wiped the ram tier")
        step = self.pick(120)
        hangs_at = step + 3
        ranks = self.start("interrupted", hangs_at)
        self.expect_tiers(ranks, ["disk", "disk"])

        self.die_when_on_disk(ranks, step, hangs_at)
        self.damage(step)
        ranks = self.start("interrupted")
        self.expect_tiers(ranks, ["ram", "disk"], step)
        self.expect_warning(ranks, rank=1)
        self.finish(ranks)
        show("   done")

    def run_with_an_agent(self) -> None:
        show("\n2. with an agent: the same job; `tierkeep agent` owns the RAM tier")
        empty(self.ram)
        self.dest = self.home / "hosted"
        agent = Agent(self.ram, self.home / "logs" / "agent.log")
        self.agent = str(agent.socket)
        try:
            step = self.pick(60)
            self.die_after_a_save(self.start("hosted", hangs_at=step + 1), step)
            took = self.await_seal(step)
            show(f"   step {step} is on disk {took:.2f} s later, with nobody training")
            ranks = self.start("hosted")
            self.expect_tiers(ranks, ["ram", "ram"], step, "hosted")
            self.await_due(ranks, self.pick(110))
            self.next(ranks)  # Between two saves: one under way would wait for the next agent.
            agent.kill()
            _, step = self.next(ranks)
            show(f"   killed the agent; training goes on with step {step}")
            agent.start()
            show("   started another one")
            self.finish(ranks)
            show("   done")
        finally:
            agent.kill()
            self.agent = "off"

    def die_after_a_save(self, ranks: Ranks, step: int) -> None:
        """Kills the job as soon as a save has returned on both ranks."""
        try:
            self.await_due(ranks, step)
            self.next(ranks)  # Both have it: the step after it needs both.
        finally:
            ranks.kill()
        self.note_errors(ranks)
        show(f"   killed right after the save of step {step} returned")

    def await_seal(self, step: int) -> float:
        """Returns how many seconds it took until the step was complete on disk."""
        began = time.monotonic()
        while not self.files(self.dest, step, "CHECKPOINT.json"):
            if time.monotonic() - began > SEAL_SECONDS_MAX:
                raise Failed(f"step {step} did not reach the disk in {SEAL_SECONDS_MAX:.0f} s")
            time.sleep(0.01)
        return time.monotonic() - began

    def pick(self, around: int) -> int:
        """A step near `around` at which a save is due."""
        return around + EVERY * self.chance.randint(-1, 1)

    def finish(self, ranks: Ranks) -> None:
        try:
            while (words := ranks.line()) is not None:
                show_progress(words)
        finally:
            ranks.kill()
        self.note_errors(ranks)

    def die_in_a_save(self, ranks: Ranks, around: int) -> None:
        """Kills the job some milliseconds after it said that it now saves."""
        step, delay_ms = self.pick(around), self.chance.uniform(0.0, KILL_DELAY_MS_MAX)
        try:
            self.await_due(ranks, step)
            time.sleep(delay_ms / 1e3)
        finally:
            ranks.kill()
        self.note_errors(ranks)
        show(f"   killed {delay_ms:.1f} ms after step {step} began to be saved")

    def die_when_on_disk(self, ranks: Ranks, saved: int, hangs_at: int) -> None:
        """Kills the job when it hangs, and its newest step is in RAM and on disk.

        Only then are there two copies, of which one may be damaged without losing the step.
        """
        try:
            while self.next(ranks)[1] < hangs_at:
                pass
            self.await_seal(saved)
        finally:
            ranks.kill()
        self.note_errors(ranks)
        show(f"   hung in step {hangs_at} and was killed, with step {saved} complete on disk")

    def await_due(self, ranks: Ranks, target: int) -> int:
        while True:
            kind, step = self.next(ranks)
            if kind == "due" and step >= target:
                return step

    def next(self, ranks: Ranks) -> tuple[str, int]:
        words = ranks.line()
        if words is None:
            raise Failed("the job ended before it could be killed")
        show_progress(words)
        return words[0], int(words[1])

    def damage(self, step: int) -> None:
        """Flips one byte of rank 1's copy in RAM and one of rank 0's on disk."""
        self.flip(self.ram, step, rank=1, where="in ram")
        broken = self.flip(self.dest, step, rank=0, where="on disk")
        command = [str(Path(sys.executable).with_name("tierkeep")), "verify", str(self.dest)]
        environment = {**os.environ, "TIERKEEP_RAM_DIR": str(self.ram)}
        verify = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=60, check=False
        )
        lines = [line for line in (verify.stdout + verify.stderr).splitlines() if broken in line]
        for line in lines:
            show(f"   tierkeep verify: {line.strip().replace(str(self.dest), shown(self.dest))}")
        if verify.returncode == 0 or not lines:
            self.problems.append(
                f"`tierkeep verify` exited with {verify.returncode} and did not name {broken}: "
                f"{verify.stdout}{verify.stderr}"
            )

    def flip(self, root: Path, step: int, rank: int, where: str) -> str:
        """Inverts one byte among the tensors of a payload; returns the payload's name."""
        payloads = self.files(root, step, f"rank-{rank:06}-*.safetensors")
        if len(payloads) != 1:
            raise Failed(f"rank {rank} has {len(payloads)} payloads of step {step} {where}, not 1")
        with payloads[0].open("r+b") as file:
            tensors_begin = 8 + int.from_bytes(file.read(8), "little")
            at = self.chance.randrange(tensors_begin, payloads[0].stat().st_size)
            file.seek(at)
            byte = file.read(1)[0]
            file.seek(at)
            file.write(bytes([byte ^ 0xFF]))
        change = f"0x{byte:02x} -> 0x{byte ^ 0xFF:02x}"
        show(f"   flipped byte {at:,} of rank {rank}'s copy {where}: {change}")
        return payloads[0].name

    @staticmethod
    def files(root: Path, step: int, name: str) -> list[Path]:
        """The job may delete a step meanwhile, on which `Path.rglob` of Python 3.11 raises."""
        found = glob.glob(f"**/{step:020}/*/{name}", root_dir=root, recursive=True)
        return sorted(root / path for path in found)

    def expect_tiers(
        self, ranks: Ranks, tiers: list[str], step: int | None = None, run: str = "interrupted"
    ) -> None:
        """Waits until the job has restored, and looks where from."""
        try:
            words = ranks.line()
            # Rank 1 may still be restoring; when a step is done, both ranks have.
            self.next(ranks)
            starts = [mine[-1] for mine in report.read(self.journal(run), WORLD).starts]
        except BaseException:
            ranks.kill()
            raise
        at = f"resumed at step {starts[0].step} from {report.tiers(starts)}"
        show(f"   {at} in {max(start.seconds for start in starts):.3f} s")
        if words is None or [start.tier for start in starts] != tiers:
            self.problems.append(f"{at}, expected {', '.join(tiers)}")
        if step is not None and starts[0].step != step:
            self.problems.append(f"{at}, expected step {step}")
        if len({start.step for start in starts}) != 1 or starts[0].step == 0:
            self.problems.append(f"the ranks resumed at {[start.step for start in starts]}")

    def expect_warning(self, ranks: Ranks, rank: int) -> None:
        warnings = ranks.warnings(rank)
        for warning in warnings:
            show(f"   rank {rank}: {warning}")
        if not warnings:
            self.problems.append(f"rank {rank} took another copy and did not say so")

    def note_errors(self, ranks: Ranks) -> None:
        self.problems += [f"rank {rank}: {line}" for rank, line in ranks.errors()]

    def judge(self) -> int:
        baseline = report.read(self.journal("uninterrupted"), WORLD)
        broken = report.read(self.journal("interrupted"), WORLD)
        hosted = report.read(self.journal("hosted"), WORLD)
        for run in (broken, hosted):
            self.problems += report.differences(baseline, run, STEPS)
        path = self.home / "loss.png"
        report.picture(baseline, broken, self.seed, path)
        show(f"\n{report.table(baseline, broken)}\n")
        show("   this quick build optimises only the copy; `make wheel` optimises the rest")
        show(f"   picture: {shown(path)}")
        if self.problems:
            show(f"\nfailed, seed {self.seed}:")
            for problem in self.problems[:PROBLEMS_SHOWN_MAX]:
                show(f"   {problem}")
            if len(self.problems) > PROBLEMS_SHOWN_MAX:
                show(f"   and {len(self.problems) - PROBLEMS_SHOWN_MAX} more")
            show(f"hint: the logs are in {shown(self.home / 'logs')}")
            return 1
        ranks = [*broken.starts, *hosted.starts]
        losses = sum(len(start.losses) for rank in ranks for start in rank)
        show(f"   all {losses} losses and the final weights are equal, bit for bit")
        command = shown(Path(sys.executable).with_name("tierkeep"))
        show(f"   look around: {command} ls {shown(self.home / 'interrupted')}")
        return 0


def show(line: str) -> None:
    show_progress(None)
    print(line, flush=True)


def show_progress(words: list[str] | None) -> None:
    """Rank 0's last step, on a terminal only; None wipes it away."""
    if not sys.stderr.isatty():
        return
    if words is None:
        sys.stderr.write("\r\x1b[K")
    elif words[0] in ("step", "due"):
        sys.stderr.write(f"\r\x1b[K   step {words[1]} of {STEPS}, loss {words[2]}")
    sys.stderr.flush()


def shown(path: Path) -> str:
    return os.path.relpath(path)


def empty(folder: Path) -> None:
    shutil.rmtree(folder)
    folder.mkdir(mode=0o700)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, help="repeats a demo; default: a fresh one")
    parser.add_argument(
        "--home", type=Path, default=Path("build/demo"), help="a folder for its files"
    )
    options = parser.parse_args()
    seed = options.seed if options.seed is not None else random.SystemRandom().randrange(1_000_000)
    home = options.home.absolute()
    found = {path.name for path in home.glob("*")}
    is_of_a_demo = "journal" in found and found <= OWN_FILES
    if found and not is_of_a_demo:
        parser.error(f"{home} has files that no demo wrote: remove them, or pass another --home")
    for number in (signal.SIGTERM, signal.SIGHUP):  # As Ctrl-C, which frees the shared memory.
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)

    show("tierkeep demo: a small GPT, two ranks on the CPU, killed four times, and its agent once")
    show(f"seed {seed}; again with: make demo SEED={seed}")
    shutil.rmtree(home, ignore_errors=True)
    home.mkdir(parents=True)
    memory = SHARED_MEMORY if os.access(SHARED_MEMORY, os.W_OK) else None
    ram = Path(tempfile.mkdtemp(prefix="tierkeep-demo-", dir=memory))
    if memory is None:
        show(f"note: {SHARED_MEMORY} cannot be written; the ram tier lies in {ram}")
    try:
        return Demo(home, ram, seed).run()
    except Failed as failure:
        show(f"\nfailed, seed {seed}: {failure}")
        return 1
    except KeyboardInterrupt:
        show("\nstopped")
        return 130
    finally:
        shutil.rmtree(ram, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())
