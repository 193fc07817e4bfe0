"""What a seed chooses: a trainer, a way to use tierkeep, options and interruptions."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any, NamedTuple

#: Consecutive seeds take turns. `tierkeep run` cannot attach to an Accelerate loop.
PAIRS = [
    ("transformers", "callback"), ("lightning", "callback"), ("accelerate", "callback"),
    ("transformers", "folder"), ("lightning", "folder"), ("accelerate", "folder"),
    ("transformers", "run"), ("lightning", "run"),
]  # fmt: skip
#: Seeds up to this one have no plain loops and no `EXTRAS`, because tests name some of them.
LAST_BASIC_SEED = 300
ALL_PAIRS = [*PAIRS, ("torch", "callback"), ("torch", "callback")]

OFTEN, SOMETIMES = (False, True), (False, False, False, True)

COMMON: dict[str, tuple[Any, ...]] = {
    "every": (1, 1, 2, 3, 5),
    "rows": (16, 18, 24),
    "max_steps": (None, None, 7, 8),
    "accumulation": (1, 1, 2, 3),
    "evaluation": (None, "epoch", "epoch", "steps", "steps"),
    "saving": ("epoch", "steps"),
    "best": (False, True, True),
    "patience": (None, None, 1, 2),
    "dropout": (0.0, 0.2),
    "workers": (0, 0, 0, 0, 0, 1),
    "frozen": SOMETIMES,
    "trainable_only": OFTEN,
    "hooks": OFTEN,
    "end_hook": OFTEN,
}
OPTIONS: dict[str, dict[str, tuple[Any, ...]]] = {
    "transformers": {
        "saving": ("no", "epoch", "steps"),
        "scheduler": ("constant", "linear", "cosine", "plateau"),
        "optimizer": ("adamw_torch", "adamw_torch", "adafactor", "sgd"),
        "lora": SOMETIMES,
        "overrides": (None, None, "subclass", "object", "class"),
        "stream": SOMETIMES,
        "noisy_rows": SOMETIMES,
        "eval_on_start": SOMETIMES,
        "total_limit": (None, 1, 2),
        "logging_steps": (1, 3),
    },
    "lightning": {
        "saving": ("no", "default", "epoch", "steps"),
        "scheduler": (None, "step", "epoch", "plateau"),
        "averaging": (None, None, None, "ema", "swa"),
        "stateful_loader": OFTEN,
        "shuffle": (False, True, True, "generator"),
        "noisy_rows": SOMETIMES,
        "reload_loaders": (0, 0, 2, 1),
        "splits_rows": SOMETIMES,
        "persistent_workers": OFTEN,
        "limit_batches": (None, None, None, 3),
        "epoch_metrics": OFTEN,
        "stop_on_sigterm": OFTEN,
        "top_k": (1, 1, 2),
        "save_last": OFTEN,
        "pruning": SOMETIMES,
    },
    "accelerate": {
        "scheduler": (None, "step", "plateau"),
        "averaging": (None, "ema"),
        "shuffle": OFTEN,
    },
    "torch": {
        "scheduler": (None, "step", "epoch"),
        "sampler": ("distributed", "distributed", "stateful", "shuffle", "generator"),
        "workers": (0, 0, 1, 2),
        "persistent_workers": OFTEN,
        "first_epoch": (0, 1),
        "training_state": OFTEN,
        "saves_step_0": OFTEN,
    },
}
EXTRAS: dict[str, tuple[Any, ...]] = {
    # A callback stops the job every few steps, or after each epoch. It is then started again.
    "pause": (None, None, "steps", "epoch"),
    # The name of that callback and of its helper, which must not matter.
    "pause_name": ("minutes_left", "time_left", "quota", "early_stopping", "sentiment_goal"),
    # What writes files of the script's own: a saver's subclass, or hooks.
    "side_effects": (None, "subclass", "hooks"),
    # What a framework's own resume loses: the experts of a mixture, the moments of an optimizer
    # inside another one, or that a layer was unfrozen.
    "hidden": (None, None, "experts", "experts", "inner", "unfreezing"),
}


class Plan(NamedTuple):
    seed: int
    trainer: str
    #: "callback", "run" or "folder"; "plain" is without tierkeep.
    way: str
    options: dict[str, Any]
    #: Steps at which the framework writes a checkpoint outside its schedule.
    also_saves: tuple[int, ...] = ()
    #: If False, a pausing callback does everything except stop the job.
    may_pause: bool = True

    @property
    def must_be_exact(self) -> bool:
        """Otherwise, the result may differ as the framework's own resume makes it differ."""
        if self.way == "folder":
            return False
        # Rows that were fetched ahead of a save have used random numbers that no checkpoint has.
        fetches_ahead = self.trainer == "transformers" or self.options["workers"]
        return not (self.options.get("noisy_rows") and fetches_ahead)


class Interruption(NamedTuple):
    #: "SIGTERM", "SIGKILL", "exception", or "none" to start a finished job again.
    how: str
    #: The number of completed steps; -1 until a start has begun to train.
    step: int
    #: How many hooks and file operations of that step come before it.
    point: int = 0
    #: Whether the node's RAM and the trainer's folder are lost afterwards.
    wipes: bool = False


def plan_of(seed: int) -> Plan:
    is_basic = seed <= LAST_BASIC_SEED
    pairs = PAIRS if is_basic else ALL_PAIRS
    trainer, way = pairs[seed % len(pairs)]
    # Each option has its own generator, so that a new option leaves the others as they are.
    options = {
        name: random.Random(f"{seed} {name}").choice(values)
        for name, values in (COMMON | OPTIONS[trainer] | EXTRAS).items()
    }
    if is_basic:
        options |= dict.fromkeys(EXTRAS)
    if way == "folder" or trainer not in ("transformers", "lightning"):
        options["pause"] = None
    if way == "folder" or (options["hidden"] == "experts" and trainer != "transformers"):
        options["hidden"] = None
    if options["hidden"]:
        options |= _with_hidden_state(trainer, options)
    if options["pause"]:
        options |= _unaffected_by_pauses(trainer, options)
    if not options["evaluation"]:
        options |= {"best": False, "patience": None}
        if options["scheduler"] == "plateau":
            options["scheduler"] = OPTIONS[trainer]["scheduler"][0]
    if options.get("pruning") and (options["averaging"] or options["frozen"]):
        options["pruning"] = False
    if way == "folder" and options["saving"] == "no":
        options["saving"] = "epoch"
    if (trainer, way, options["evaluation"]) == ("lightning", "folder", "steps"):
        options["accumulation"] = 1  # Or a step number would not identify Lightning's file.
    if way == "run" and options["every"] == 5:
        options["every"] = None
    return Plan(seed, trainer, way, options)


def _with_hidden_state(trainer: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Options with which the job has that state, and the framework's resume excuses no result."""
    changes: dict[str, Any] = {"noisy_rows": False}
    if options["hidden"] != "inner":
        changes |= {"lora": False, "frozen": False, "pruning": False}
    if options["hidden"] == "experts":  # The Trainer's checkpoint is often the newest.
        changes |= {"saving": "steps", "every": max(options["every"], 3)}
    if options["hidden"] == "unfreezing" and trainer != "lightning" and options["best"]:
        # A best step from before the unfreezing would lack that layer (docs/reference/limits.md).
        changes["trainable_only"] = False
    return changes


def _unaffected_by_pauses(trainer: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Options with which a paused job must end as one that never pauses."""
    changes: dict[str, Any] = {"noisy_rows": False}
    if options["pause"] == "epoch":
        return changes
    # Both trainers run the end of an epoch when they stop within it.
    if trainer == "transformers":
        return changes | {"evaluation": options["evaluation"] and "steps"}
    changes |= {"evaluation": None, "epoch_metrics": False, "averaging": None, "pruning": False}
    return changes | {"scheduler": options["scheduler"] and "step"}


def interruptions_of(seed: int, points: Mapping[int, int]) -> list[Interruption]:
    """`points` has the number of points in each step of the undisturbed run."""
    choose, last = random.Random(seed), max(points)
    steps = sorted(choose.choices([*points, last], k=choose.randint(1, 3)))
    if choose.random() < 0.2:
        steps.insert(1, -1)  # During a resume.
    chosen = []
    for step in steps:
        how = choose.choice(["SIGTERM", "SIGKILL", "exception"])
        chosen.append(Interruption(how, step, choose.randrange(points[step]), choose.choice(OFTEN)))
    if choose.random() < 0.25:
        chosen.append(Interruption("none", last, wipes=choose.choice(OFTEN)))
    return chosen
