"""A run on the nodes of a lab, and readers of it."""

from __future__ import annotations

import dataclasses
import json
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

from lab import COMMAND, Lab, Node

#: Each rank saves a large tensor and a small one of its own, and stays until its input ends.
RANK = """
import json, os, sys
import numpy as np
import tierkeep

run, rank, world, steps, numbers, options = json.loads(sys.argv[1])
ckpt = tierkeep.Checkpointer(run, rank=rank, world_size=world, **options)
state = {f"large{rank}": np.zeros(numbers, np.int64), f"small{rank}": np.zeros(4, np.int64)}
found = ckpt.restore(state)
for step in steps:
    for tensor in state.values():
        tensor[:] = np.arange(len(tensor)) + 10 * step + rank
    save = ckpt.save(step, state)
    save.wait("disk", 120)
    if options.get("replicas") != 0:
        save.wait("peer", 120)
print(found and found.step, ckpt.latest_step(), flush=True)
sys.stdin.read()
os._exit(0)
"""


@dataclasses.dataclass
class User:
    """Starts processes on nodes as one user, who finds the node's agent."""

    lab: Lab
    uid: int = 0
    variables: Sequence[str] = ()

    def words(self, node: Node, *command: str) -> list[str]:
        user = ["setpriv", f"--reuid={self.uid}", f"--regid={self.uid}", "--clear-groups"]
        variables = ["HOME=/", f"TIERKEEP_AGENT={node.socket}", *self.variables]
        return ["env", *variables, *user, *command]

    def call(self, node: Node, *command: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        words = node.command(*self.words(node, *command))
        done = subprocess.run(words, capture_output=True, text=True, timeout=120)
        assert done.returncode == code, (command, done.stdout, done.stderr)
        return done

    def tierkeep(self, node: Node, *arguments: str, code: int = 0) -> str:
        done = self.call(node, COMMAND, *arguments, code=code)
        print(f"{node.name}$ tierkeep {' '.join(arguments)}\n{done.stdout}{done.stderr}", end="")
        return done.stdout + done.stderr

    def json(self, node: Node, *arguments: str) -> Any:
        return json.loads(self.call(node, COMMAND, *arguments, "--json").stdout)

    def python(self, node: Node, script: str, code: int = 0) -> str:
        script = f"import numpy as np, tierkeep\n{script}"
        done = self.call(node, sys.executable, "-c", script, code=code)
        return done.stderr if code else done.stdout.strip()

    def train(
        self,
        nodes: Sequence[Node],
        run: str,
        steps: Sequence[int],
        numbers: int = 1000,
        resumes: int | None = None,
        **options: Any,
    ) -> list[subprocess.Popen[str]]:
        """Returns the live ranks after their last save."""
        ranks = []
        for rank, node in enumerate(nodes):
            plan = json.dumps([run, rank, len(nodes), steps, numbers, options])
            words = self.words(node, sys.executable, "-c", RANK, plan)
            ranks.append(
                node.start(*words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
        for process in ranks:
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line == f"{resumes} {steps[-1]}\n", line
        return ranks


def stop(ranks: Sequence[subprocess.Popen[str]]) -> None:
    for process in ranks:
        process.communicate(timeout=60)
