"""Large plain values are stored in the payload, behave as plain values, and have limits."""

from __future__ import annotations

import collections
import contextlib
import json
import logging
import struct
import subprocess
import sys
import types
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import tierkeep
from tierkeep import _tierkeep

#: Larger than what a manifest keeps.
BLOB = bytes(range(256)) * 1200
NAN = struct.unpack("<d", b"\x01\x02\0\0\0\0\xf8\xff")[0]


def save(run: Path, state: Any, **options: Any) -> None:
    with tierkeep.Checkpointer(run, **options) as ckpt:
        ckpt.save(1, state).wait("disk")


def only(folder: Path, pattern: str) -> Path:
    (path,) = folder.rglob(pattern)
    return path


def command(*arguments: object) -> subprocess.CompletedProcess[str]:
    words = [Path(sys.executable).with_name("tierkeep"), *map(str, arguments)]
    return subprocess.run(words, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_large_non_tensor_values_round_trip_with_exact_types_and_bits(run: Path) -> None:
    moved = collections.OrderedDict(a=1, b=2)
    moved.move_to_end("a")
    items = [None, True, False, -1, 2**31, -(2**63), 2**63, -(7**99), -0.0, NAN, 1j, "", "é\udc80"]
    items += [b"", (), {(1, "a"): [2.5]}, {3}, frozenset({4}), moved, collections.Counter("aab")]
    items += [collections.deque([1], 5), collections.defaultdict(list, a=[1]), BLOB]
    items += range(64)
    state = {
        "bytes": BLOB * 60,  # More than is read at a time.
        "str": "é" * 200_000,
        "surrogates": "\udc80" * 100_000,
        "list": items,
        "tuple": tuple(items),
        "deque": collections.deque(items, 99),
        "dict": dict(enumerate(items)),
        "pickle": types.SimpleNamespace(data=BLOB),
        "beside_an_array": [*range(64), BLOB, np.arange(3, dtype="u1")],
        "é": np.arange(3, dtype="u1"),
    }
    allowed = {"types:SimpleNamespace"}
    save(run, state, allow_pickle=allowed)
    assert only(run, "rank-*.json").stat().st_size < 5000
    restored = {**dict.fromkeys(state), "é": np.zeros(3, dtype="u1")}
    with tierkeep.Checkpointer(run, allow_pickle=allowed) as ckpt:
        ckpt.restore(restored)
    for found in (restored, tierkeep.load(run, allow_pickle=allowed)):
        assert found["é"].tolist() == [0, 1, 2]
        for key in ("bytes", "str", "surrogates", "pickle"):
            assert found[key] == state[key]
        for key in ("list", "tuple", "deque", "dict", "beside_an_array"):
            assert _tierkeep.encode_tree(found[key]) == _tierkeep.encode_tree(state[key])


def test_small_plain_values_are_not_packed_into_binary_form(run: Path) -> None:
    save(run, {"order": list(range(10_000)), "bytes": bytes(10_000)})
    assert json.loads(only(run, "rank-*.json").read_text())["tensors"] == []


def test_many_medium_sized_values_are_packed_into_binary_form(run: Path) -> None:
    rows = [{"w": np.ones(1), "image": bytes([n]) * 50_000} for n in range(100)]
    save(run, {"rows": rows})
    assert only(run, "rank-*.json").stat().st_size < 600_000
    assert tierkeep.load(run)["rows"] == rows


def test_background_copy_captures_the_values_at_save_time(run: Path) -> None:
    model = torch.nn.Linear(512, 512)
    optimizer = torch.optim.SGD(model.parameters())
    rows = [BLOB + bytes([n]) for n in range(64)]
    with tierkeep.Checkpointer(run, capture="overlap") as ckpt:
        ckpt.guard(optimizer)
        pending = ckpt.save(1, {"model": model, "optimizer": optimizer, "rows": rows})
        rows.clear()
        pending.wait("disk")
    assert tierkeep.load(run)["rows"] == [BLOB + bytes([n]) for n in range(64)]


def test_growing_list_does_not_resize_the_tensor_file_at_each_save(run: Path) -> None:
    losses, sizes = [0.5] * 40_000, set()
    with tierkeep.Checkpointer(run) as ckpt:
        for step in range(1, 6):
            losses += [NAN] * 1000
            ckpt.save(step, {"losses": losses}).wait("disk")
            manifest = json.loads(only(run / f"{step:020}", "rank-*.json").read_text())
            assert "non_finite" not in manifest
            sizes.add(manifest["payload"]["length"])
    assert len(sizes) == 1
    assert min(sizes) > 8 * len(losses)
    assert len(tierkeep.load(run)["losses"]) == 45_000


def test_growing_non_tensor_value_does_not_trigger_the_unchanged_weights_warning(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        for step in range(1, 6):
            ckpt.save(step, {"w": np.full(4, step / 2), "log": BLOB * step}).wait("disk")
    assert "same weights" not in caplog.text


def test_large_non_tensor_values_are_saved_per_rank_even_if_tensors_are_replicated(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def state(rank: int) -> dict[str, Any]:
        seen = {f"{rank}-{n}": BLOB[:5000] for n in range(64)}
        return {"w": np.ones(4), "same": BLOB, "own": BLOB + bytes([rank]), "seen": seen}

    with contextlib.ExitStack() as stack:
        options = {"world_size": 2, "replicated": True}
        ranks = [stack.enter_context(tierkeep.Checkpointer(run, rank=n, **options)) for n in (0, 1)]
        for pending in [ckpt.save(1, state(rank)) for rank, ckpt in enumerate(ranks)]:
            pending.wait("disk")
    assert tierkeep.load(run, rank=1)["own"] == state(1)["own"]
    with caplog.at_level(logging.WARNING):
        merged = tierkeep.load(run)
    assert "ranks differ in own:" in caplog.text
    assert merged["own"] == state(0)["own"]
    assert merged["seen"] == state(0)["seen"] | state(1)["seen"]


def damage(folder: Path) -> None:
    with only(folder, "rank-*.safetensors").open("r+b") as file:
        file.seek(100_000)
        file.write(b"damage")


def test_damaged_large_non_tensor_value_raises_a_corruption_error(run: Path) -> None:
    save(run, {"data": BLOB})
    damage(run)
    with pytest.raises(tierkeep.CorruptError):
        tierkeep.load(run)
    with tierkeep.Checkpointer(run) as ckpt, pytest.raises(tierkeep.CorruptError):
        ckpt.restore({"data": b""})


def test_large_non_tensor_value_damaged_in_ram_is_restored_from_disk(run: Path, ram: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"data": BLOB}).wait("disk")
        damage(ram)
        state = {"data": b""}
        restored = ckpt.restore(state, read_only=True)
    assert state["data"] == BLOB
    assert len(restored.damaged) == 1


@pytest.mark.slow
def test_inspect_and_export_do_not_mistake_a_large_list_for_a_tensor(
    run: Path, tmp_path: Path
) -> None:
    save(run, {"w": np.ones(4), "order": list(range(60_000))})
    shown = command("inspect", run).stdout
    assert "order = [0, 1, 2," in shown
    assert "~packed" not in shown
    exported = command("export", run, "--to", tmp_path / "w.safetensors", "--json").stdout
    assert [tensor["name"] for tensor in json.loads(exported)["tensors"]] == ["w"]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["Sparse", "Subclass", "Quantized"])
def test_export_refuses_a_tensor_that_is_stored_in_parts(run: Path, kind: str) -> None:
    parts = collections.namedtuple(kind, ["inner"], module="tierkeep")
    save(run, {"model": {"w": np.ones(4), "odd": parts({"values": np.ones(2)})}})
    file = run.parent / "w.safetensors"
    refused = command("export", run, "--to", file)
    assert refused.returncode == 1
    assert "model/odd is a " in refused.stderr
    assert not file.exists()
    assert command("export", run, "--to", file, "--include", "model/w").returncode == 0


@pytest.mark.slow
def test_same_container_may_appear_many_times_in_a_state(run: Path) -> None:
    row = [*range(2000), np.ones(1)]
    save(run, {"rows": [row] * 60})
    assert tierkeep.load(run)["rows"][59] == row


CAPPED = """
import collections, resource, sys, tierkeep

Pair = collections.namedtuple("Pair", "a b")

def doubled(value, make=lambda *both: list(both), levels=38):
    for _ in range(levels):
        value = make(value, value)
    return value

def ring():
    items = list(range(100))
    items.append(items)
    return items

state = {"x": eval(sys.argv[2])}
with tierkeep.Checkpointer(sys.argv[1]) as ckpt:
    ckpt.save(1, {"x": 0}).wait("disk")
    with open("/proc/self/statm") as file:
        cap = int(file.read().split()[0]) * resource.getpagesize() + (400 << 20)
    resource.setrlimit(resource.RLIMIT_AS, (cap, cap))
    for call in (lambda: ckpt.save(2, state), lambda: ckpt.restore(state)):
        try:
            call()
        except tierkeep.InvalidError as error:
            print(error)
"""


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "words"),
    [
        ("[0] * 11_000_000", "more than 10000000 values"),
        ("doubled(0)", "more than 10000000 values"),
        ("doubled({0}, levels=30)", "more than 10000000 values"),
        ("doubled(0, Pair)", "more than 10000000 values"),
        ("[doubled(0, levels=30)] * 64", "more than 10000000 values"),
        ("[bytes(1 << 20)] * 3000", "more than 2 GiB of plain values"),
        ("[doubled(0, lambda a, b: [a])] * 9000", "deeper than 40"),
        ("ring()", "contains itself"),
        ("[[bytes(1000)] * 1000] * 1000", "too little memory"),
        ("[Pair(0, 0)] + [0] * 9_000_000", "too little memory"),
        ("{'k' * (120 << 20): 0}", "too little memory"),
    ],
)
def test_oversized_state_is_refused_without_running_out_of_memory(
    run: Path, value: str, words: str
) -> None:
    done = subprocess.run(
        [sys.executable, "-c", CAPPED, run, value], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    # Free memory is no property of the state, so only a save has to refuse for its lack.
    assert done.stdout.count(words) >= (1 if "memory" in words else 2)
