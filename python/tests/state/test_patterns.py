"""`include=`, `replicated=`, `export` and `inspect` share one pattern language."""

from __future__ import annotations

import itertools
import json
import re
import subprocess
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import numpy
import pytest
from agents import COMMAND
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from safetensors.numpy import load_file

import tierkeep
from tierkeep._tierkeep import path_matches

NAMES = ["model/layers.0.w", "model/layers.3.w", "model/layers.12.w", "model/head", "ema/head"]
#: The indices in `NAMES` that each pattern selects. Each tensor is filled with its index.
PATTERNS = {
    "*": {0, 1, 2, 3, 4},
    "model": {0, 1, 2, 3},
    "model/*": {0, 1, 2, 3},
    "e?a": {4},
    "*head": {3, 4},
    "model/head/*": {3},
    "model/layers.[0-3].*": {0, 1},
    "model/layers.[!0]*": {1, 2},
}


def command(*args: object) -> str:
    return subprocess.check_output([COMMAND, *map(str, args)], text=True, timeout=60)


def inspected(run: Path, key: str, *args: str) -> set[int]:
    ranks = json.loads(command("inspect", run, "--json", *args))["ranks"]
    return {NAMES.index(tensor["name"]) for rank in ranks for tensor in rank[key]}


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("pattern", PATTERNS)
def test_pattern_selects_the_same_tensors_everywhere(run: Path, pattern: str) -> None:
    state: dict[str, Any] = {"model": {}, "ema": {}}
    for index, name in enumerate(NAMES):
        outer, inner = name.split("/")
        state[outer][inner] = numpy.full(4, index)
    ranks = [tierkeep.Checkpointer(run, rank=r, world_size=2, replicated=[pattern]) for r in (0, 1)]
    for ckpt in ranks:
        ckpt.restore(state)
    for ckpt in ranks:
        ckpt.save(1, state)
    for ckpt in ranks:
        ckpt.close()
    file = run.with_name("out.safetensors")
    command("export", run, "--to", file, "--include", pattern)
    loaded = tierkeep.load(run, include=[pattern])
    selected = {
        "include": {int(tensor[0]) for part in loaded.values() for tensor in part.values()},
        "replicated": inspected(run, "stored_by_others"),
        "export": {int(tensor[0]) for tensor in load_file(file).values()},
        "inspect": inspected(run, "tensors", "--tensors", pattern),
    }
    assert selected == dict.fromkeys(selected, PATTERNS[pattern])


LETTERS = "abc/-!]^\\é"
SETS = st.text(LETTERS, max_size=4).map("[{}]".format)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.lists(SETS | st.sampled_from("**?[" + LETTERS), max_size=4).map("".join))
def test_patterns_match_as_fnmatch_does(pattern: str) -> None:
    # fnmatch drops the empty range of `[b-a!]`, and then mistakes the `!` for a negation.
    assume(not re.search(r"\[(.-.)+!", pattern))
    for length in range(4):
        for name in map("".join, itertools.product(LETTERS, repeat=length)):
            assert path_matches(pattern, name) == fnmatchcase(name, pattern), name


def test_brackets_also_match_themselves_unlike_in_fnmatch() -> None:
    assert path_matches("layers[0]/*", "layers[0]/w")
    assert not path_matches("layers[0]/*", "layers[1]/w")
