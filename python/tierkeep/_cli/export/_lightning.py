"""Writes a checkpoint of Lightning's callback as a file that Lightning loads without tierkeep."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import torch

from tierkeep._run import _load
from tierkeep._state import _markers
from tierkeep.errors import InvalidError
from tierkeep.lightning._hyperparameters import take_omitted, with_configs


def write(path: Path, task: dict[str, Any]) -> None:
    """With `has_state`, `fit(ckpt_path=...)` can continue from the file."""
    reader = _load.open_reader(task["run"], task["ram_dir"], dict(task["options"]))
    step, has_state = task["step"], task["details"]["has_state"]

    def read(which: tuple[int, int | None], patterns: list[str]) -> Any:
        return _load.read(reader, which, task["rank"], patterns, frozenset(), None, [])

    saved = _markers.children(reader.choose_for(0, step, task["attempt"]).tree) or {}
    if "lightning" not in saved:
        raise InvalidError(
            f"step {step} was not saved by Lightning's callback: end the name in .pt for torch.load"
        )
    if "model_base" in saved:
        raise InvalidError(
            f"step {step} lacks the frozen parameters (trainable_only=True), which Lightning "
            "needs: export to a .pt file, and load that into the module with strict=False"
        )
    optimizers = ["optim"] if has_state and "optim" in saved else []
    tree = read((step, task["attempt"]), ["model", "lightning", *optimizers])
    # The step with a final model has nothing else of Lightning.
    own = tree["lightning"] or read((step - 1, None), ["lightning"])["lightning"]
    if omitted := take_omitted(with_configs(own)):
        names = ", ".join(omitted)
        print(f"note: pass these hyperparameters to load_from_checkpoint: {names}", file=sys.stderr)
    if own["at_epoch_start"]:  # The save was after Lightning had counted the next epoch.
        for count in own["loops"]["fit_loop"]["epoch_progress"].values():
            count["ready"] = count["started"]
    ours = ("tierkeep_", "at_epoch_start", "orders")
    content = {
        "state_dict": tree["model"],
        **{k: v for k, v in own.items() if not k.startswith(ours)},
    }
    if has_state:
        states = tree.get("optim", [])
        content["optimizer_states"] = [
            *map(_numbered, states if isinstance(states, list) else [states])
        ]
    else:
        content.pop("lr_schedulers", None)
    torch.save(content, path)


def _numbered(optimizer: dict[str, Any]) -> dict[str, Any]:
    """torch identifies an optimizer's parameters by their order, and tierkeep by their names."""
    groups = optimizer["param_groups"]
    numbers = {name: n for n, name in enumerate(name for one in groups for name in one["params"])}
    return {
        **optimizer,
        "state": {numbers[name]: state for name, state in optimizer["state"].items()},
        "param_groups": [{**one, "params": [*map(numbers.get, one["params"])]} for one in groups],
    }
