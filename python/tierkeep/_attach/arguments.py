"""Compares a job's training arguments with those in its checkpoint.

# Invariants

- An argument counts only if both starts have recorded it, so an upgrade may add or remove some.
- It is unchanged if both have one of its descriptions. The first one is the value.
- Strings are neither stored nor logged, because they may be secrets.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import logging
import numbers
import re
import sys
from collections.abc import Mapping
from typing import Any

import torch

from tierkeep import _attach
from tierkeep._settings._checks import switch
from tierkeep._state._script import Inputs
from tierkeep.errors import MismatchError

logger = logging.getLogger("tierkeep")

_PREFIX = "argument "
_HARDWARE = "hardware"
#: Begins the checksum that stands for a value with strings.
_HIDDEN = "#"
#: Deeper or longer values are data, and not arguments.
_DEPTH_MAX = 6
_ITEMS_MAX = 1000


def _words(*groups: str) -> re.Pattern[str]:
    """Finds any of these patterns as whole words of a name in snake case."""
    return re.compile(f"(^|_)({'|'.join(' '.join(groups).split())})(_|$)", re.IGNORECASE)


#: What does not change the weights, in Transformers, TRL, ms-swift, axolotl and Lightning modules.
_IGNORED = _words(
    # Files and saving
    "dirs?$ paths?$ files?$ folder root$ ^output$ ^out$ ^save ^resume ckpt checkpoints? hub",
    "overwrite safe_serialization max_shard_size load_best_model_at_end check_model",
    "cache(?!_length) trust_remote_code local_files_only ignore_data_skip",
    # Logging
    "^log logging logger report_to tqdm verbose debug print progress profiler? wandb swanlab",
    "trackio mlflow comet tensorboard metrics include_tkps tokens_seen tokens_per_second",
    # The identity of a start, and credentials
    "^run ^job ^exp_(name|id) experiment ^project ^name$ ^id$ uuid ^tags?$ notes ^version$ date",
    "timestamp start_time pid slurm secret password api_key ^token$ (hf|auth|access)_token",
    # Evaluation
    "eval evaluation ^val ^test ^bench max_bench_samples predict prediction ^do_train$",
    "acc_strategy generation_(max_length|num_beams)",
    # Processes and devices
    "^((local|global|node)_)?rank$ world_size num_nodes gpus? ^devices?$ device_map use_cpu",
    "no_cuda use_mps_device tpu ^ray workers? num_proc threads host hostname port url addr timeout",
    "^ddp ^fsdp ^deepspeed ^ds3 parallel_size parallelism ^vllm(?!_importance|_structured)",
    # Speed and memory
    "pin_memory prefetch multiprocessing start_method checkpointing compile offload offloading",
    "sleep_level move_model_batches sample_packing_efficiency precompute_ref_batch_size",
)

#: What tools compute from the number or the kind of the devices.
_BY_HARDWARE = _words(
    "batch accumulation accumulate steps iters warmup lr learning_rate ^optim$",
    "bf16 fp16 tf32 precision model_init_kwargs dtype",
)

#: Strings that may differ between starts: paths, URLs, objects' addresses, dates, times and IDs.
_UNSTABLE = re.compile(r"^[^<{]*/|0x[0-9a-f]{4}|\d\d[-_:]\d\d[-_:]\d\d|\d{6}|[0-9a-f]{12}")


def of_values(values: Mapping[Any, Any], prefix: str = "") -> Inputs:
    """The descriptions of arguments by name. Each entry of a nested mapping is one argument."""
    found = {}
    for name, value in _unresolved(values).items():
        if not _counts(name):
            continue
        is_section = isinstance(value, Mapping) and prefix.count(".") < _DEPTH_MAX
        if is_section and len(value) <= _ITEMS_MAX:
            found.update(of_values(value, f"{prefix}{name}."))
        elif (text := _describe(value)) is not None:
            found[f"{_PREFIX}{prefix}{name}"] = [text]
    return found


def of_trainer(args: Any) -> Inputs:
    """The fields of `TrainingArguments` or a subclass, which is where tools keep their own."""
    found = of_hardware(args.world_size, args.device)
    unused = () if args.load_best_model_at_end else ("metric_for_best_model", "greater_is_better")
    for field in dataclasses.fields(args):
        if not _counts(field.name) or field.name in unused:
            continue
        value = getattr(args, field.name, None)
        if (text := _describe(value)) is None:
            continue
        descriptions = found[_PREFIX + field.name] = [text]
        if isinstance(value, enum.Enum):  # A later release may keep the string.
            descriptions.append(_describe(value.value) or text)
        if _describe(field.default) in descriptions and _is_of_library(type(args), field.name):
            descriptions.append("the default")  # An upgrade may change it.
    return found


def of_hardware(world_size: int, device: torch.device) -> Inputs:
    """If this differs, the arguments that tools derive from it are not compared."""
    kind = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    return {_HARDWARE: [f"{world_size} x {kind}"]}


def changes(saved: Inputs | None, live: Inputs) -> dict[str, str]:
    """Maps the name of each changed argument to its text for a message."""
    saved = saved or {}
    has_moved = saved.get(_HARDWARE) != live.get(_HARDWARE)
    found = {}
    for key, now in live.items():
        before = saved.get(key, now)
        name = key.removeprefix(_PREFIX)
        is_derived = has_moved and _BY_HARDWARE.search(name.rpartition(".")[2])
        if key == _HARDWARE or is_derived or set(before) & set(now):
            continue
        is_hidden = before[0].startswith(_HIDDEN) or now[0].startswith(_HIDDEN)
        found[name] = name if is_hidden else f"{name} ({before[0]} -> {now[0]})"
    return found


def report(changed: Mapping[str, str], step: int, *, is_finished: bool, logs: bool) -> None:
    """Names the result of `changes`.

    Raises:
        MismatchError: no step is left, so the tool would write the old model as the new one.
    """
    if not changed:
        return
    text = f"training arguments differ from those of step {step}: {', '.join(changed.values())}"
    if is_finished and switch("TIERKEEP_CHECK_STATE", default=True):
        raise MismatchError(
            f"{text}. No step is left to train in {_attach.run()}, so the result would be the old "
            "model. Give a new experiment a run path of its own, or start this run over with "
            "`tierkeep run --rollback-to 0`. To get the old model, set TIERKEEP_CHECK_STATE=0",
            list(changed.values()),
        )
    if logs:
        logger.warning("%s. The steps up to there were trained with the old ones", text)


def _counts(name: object) -> bool:
    return isinstance(name, str) and not name.startswith("_") and not _IGNORED.search(name)


def _is_of_library(kind: type, name: str) -> bool:
    """Whether an installed package has the field's default. A user may edit any other."""
    owner = next((one for one in kind.__mro__ if name in vars(one)), kind)
    file = getattr(sys.modules.get(owner.__module__), "__file__", None) or ""
    return "/site-packages/" in file or "/dist-packages/" in file


def _unresolved(mapping: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """A config of OmegaConf without running its resolvers, which may fail or read the clock."""
    library = sys.modules.get("omegaconf")
    if library is not None and library.OmegaConf.is_config(mapping):
        return dict(library.OmegaConf.to_container(mapping))
    return mapping


def _describe(value: Any, depth: int = 0) -> str | None:
    """A text that is the same in every process, or None if `value` has none."""
    if isinstance(value, enum.Enum):
        return str(value.name).lower()
    if value is None or isinstance(value, bool | torch.dtype):
        return str(value)
    if isinstance(value, numbers.Integral):
        return str(value)
    if isinstance(value, numbers.Real):
        return f"{float(value):.12g}"
    if isinstance(value, type):
        return value.__name__
    if isinstance(value, str):
        return None if _UNSTABLE.search(value) else _checksum(value)
    is_container = isinstance(value, dict | list | tuple | set | frozenset)
    if not is_container or depth > _DEPTH_MAX or len(value) > _ITEMS_MAX:
        return None
    if isinstance(value, dict):
        entries = [f"{key}={_describe(value[key], depth + 1)}" for key in value if _counts(key)]
        return _checksum(sorted(entries)) if entries else str(None)
    items = [_describe(item, depth + 1) or _HIDDEN for item in value]
    if isinstance(value, set | frozenset) or any(item.startswith(_HIDDEN) for item in items):
        return _checksum(sorted(items))  # A list of names often comes from a set.
    return f"[{', '.join(items)}]"


def _checksum(value: object) -> str:
    return _HIDDEN + hashlib.sha256(ascii(value).encode()).hexdigest()[:8]
