"""A job on the nodes of a lab that has nothing but the package, with torchrun's variables."""

import contextlib
import itertools
import json
from pathlib import Path

import servers
from lab import HUB, Lab
from lab_jobs import needs_lab
from polling import until
from processes import python_on_node

#: The destination, the disk, and whether the nodes have a folder in common.
PLACES = {
    "shared-folder": ("{shared}/gpt", None, True),
    "own-disks": ("{local}/gpt", None, False),
    "file-url": ("file://{shared}/gpt", None, True),
    "file-url+own-disks": ("file://{shared}/gpt", "{local}", False),
    "s3": ("s3://{bucket}/gpt", None, False),
    "s3+own-disks": ("s3://{bucket}/gpt", "{local}", False),
    "s3+shared-folder": ("s3://{bucket}/gpt", "{shared}", True),
}

_PORTS = itertools.count(21_000)


@contextlib.contextmanager
def cluster(nodes):
    needs_lab()
    with Lab(nodes) as lab:
        yield lab


def store(lab):
    return servers.s3(lab.root / "s3", ip=HUB, within=("ip", "netns", "exec", lab.hub))


def agents(node):
    """The pids of the agents that jobs have started on a node."""
    found = []
    for pid in node.pids():
        with contextlib.suppress(OSError):
            found += [pid] * (b"\0agent\0job\0" in Path(f"/proc/{pid}/cmdline").read_bytes())
    return found


def assert_nothing_is_left(nodes):
    until(lambda: not any(map(agents, nodes)), "the agents end")
    for node in nodes:
        assert node.run("ss", "-Hlun") == ""
        left = node.run("find", "/dev/shm", "-type", "f", "-size", "+0")
        assert left == "", left + node.run("sh", "-c", "cat /dev/shm/*/.job-*/agent.log; true")


class Job:
    """Rank i runs on `nodes[i]`."""

    def __init__(self, nodes, script="nodes_rank.py", **variables):
        common = {
            "MASTER_ADDR": nodes[0].address,
            "MASTER_PORT": str(next(_PORTS)),
            "WORLD_SIZE": str(len(nodes)),
            "TORCH_CPP_LOG_LEVEL": "ERROR",
            "TIERKEEP_STATE_DIR": str(nodes[0].lab.root / "home"),
            **variables,
        }
        self.ranks = [
            python_on_node(
                node.pid,
                Path(__file__).with_name(script),
                RANK=str(rank),
                **{"LOCAL_WORLD_SIZE": str(nodes.count(node))} | common,
            )
            for rank, node in enumerate(nodes)
        ]

    def send(self, expression):
        for rank in self.ranks:
            print(expression, file=rank.stdin, flush=True)

    def _answers(self):
        return [json.loads(rank.stdout.readline()) for rank in self.ranks]

    def each(self, expression):
        self.send(expression)
        return self.values()

    def values(self):
        answers = self._answers()
        assert all("value" in answer for answer in answers), answers
        return [answer["value"] for answer in answers]

    def errors(self, expression):
        self.send(expression)
        answers = self._answers()
        assert all("error" in answer for answer in answers), answers
        return [answer["error"] for answer in answers]

    def restore(self, run, **options):
        (step,) = set(self.each(f"restore({str(run)!r}, **{options!r})"))
        return step

    def refuses(self, words, run, **options):
        for error in self.errors(f"restore({str(run)!r}, **{options!r})"):
            assert all(word in error for word in words), error
        self.kill()

    def save(self, step, level):
        self.each(f"save({step}, {level!r})")

    def close(self):
        self.each("ckpt.close()")
        self.kill()

    def kill(self):
        for rank in self.ranks:
            rank.kill()
        for rank in self.ranks:
            rank.communicate()
