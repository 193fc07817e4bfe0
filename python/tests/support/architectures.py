"""Takes every architecture of transformers through init_from, a checkpoint, a resume and an export.

    python python/tests/support/architectures.py [MODEL_TYPE ...]

Each model is built from its default configuration with smaller sizes. After `init_from` and after
the export, every tensor is compared with the result of `save_pretrained` and `from_pretrained`.
"""

from __future__ import annotations

import atexit
import collections
import contextlib
import copy
import gc
import itertools
import logging
import os
import re
import resource
import sys
import tempfile
import warnings
from pathlib import Path

import safetensors
import torch
import transformers
from same import same_tensor
from shared_memory import RAM_PARENT
from transformers.models.auto import modeling_auto as auto

import tierkeep
from tierkeep._cli import command

EQUAL, REFUSED, WRONG, CRASHED = "equal", "refused", "silently wrong", "crashed"
NOT_BUILT, NO_REFERENCE = "no tiny model", "not reloaded by transformers"
AS_SAVED = "equal to the saved model, which from_pretrained alters"
VERDICTS = (EQUAL, AS_SAVED, REFUSED, WRONG, CRASHED, NOT_BUILT, NO_REFERENCE)
ELEMENTS_MAX = 40_000_000

# The first pattern that matches the name of a setting gives its largest value.
WIDTHS = {
    r"token_(id|index)|padding_idx": 1,
    r"index_topk|context_size": 16,
    r"mamba_d_head": 32,
    r"per_tok|top_?k|n_group$": 1,
    r"vocab|codebook_size|buckets|position|seq_len": 64,
    r"heads?$": 2,
    r"head_dim|head_size|d_kv|d_head|lora_rank|kv_channels": 16,
    r"experts$": 3,
    r"intermediate|ffn|d_ff|dff|d_inner|feedforward|mlp_dim": 48,
    r"hidden|embed|d_model|n_embd|dims?$|channel|width|upsample_groups|d_latents": 32,
    r"filters$|self_attends": 2,
}
DEPTHS = {r"n(um)?_\w*layers?$|coder_layers$|depth$": 2, r"depths$|first_k_dense": 1}
#: For settings that have no usable default.
SETTINGS = {
    "prediction_length": 2, "context_length": 2, "vocab_size": 64, "head_dim": 16,
    "num_key_value_heads": 2, "num_experts": 3, "n_routed_experts": 3, "n_shared_experts": 1,
    "moe_intermediate_size": 48, "vocabulary_map": {"<image>": 1}, "layer_types": ["conv"] * 2,
    "mlp_layer_types": ["sparse"] * 2,
}  # fmt: skip


def classes() -> dict[str, str]:
    """The name of one class for each model type, with a head if there is one."""
    heads = ("CAUSAL_LM", "MASKED_LM", "IMAGE_CLASSIFICATION", "OBJECT_DETECTION")
    heads += ("SEQ_TO_SEQ_CAUSAL_LM", "SPEECH_SEQ_2_SEQ", "IMAGE_TEXT_TO_TEXT")
    tables = [name for name in vars(auto) if re.fullmatch(r"MODEL_FOR_\w+_MAPPING_NAMES", name)]
    tables += ["MODEL_MAPPING_NAMES", *(f"MODEL_FOR_{head}_MAPPING_NAMES" for head in heads)]
    found = {kind: name for table in tables for kind, name in getattr(auto, table).items()}
    return {kind: name if type(name) is str else name[0] for kind, name in sorted(found.items())}


def shrink(config, limits, settings) -> None:
    layers = getattr(config, "num_hidden_layers", None)
    for name, value in list(vars(config).items()):
        limit = next((n for pattern, n in limits.items() if re.search(pattern, name)), None)
        if isinstance(value, transformers.PreTrainedConfig):
            shrink(value, limits, settings)
        elif value is None:
            vars(config)[name] = settings.get(name)
        elif limit and type(value) is int:
            vars(config)[name] = min(value, limit)
        elif limit and type(value) in (list, tuple) and all(type(n) is int for n in value):
            vars(config)[name] = [min(n, limit) for n in value]
    for name, value in list(vars(config).items()):
        if type(value) in (list, tuple) and len(value) == layers:
            vars(config)[name] = value[: config.num_hidden_layers]


def tiny_models(cls):
    """Tries several ways to shrink, because a configuration's sizes may depend on each other."""
    wide = {pattern: n for pattern, n in WIDTHS.items() if not re.search("head|hidden", pattern)}
    one_head = {r"head_dim|hidden_size": 128, r"heads$": 1}
    ways = (DEPTHS | WIDTHS, one_head | DEPTHS | WIDTHS, WIDTHS, DEPTHS | wide, DEPTHS)
    # These keep the widths, which many configurations check against each other.
    ways += ({r"vocab_size": 64, r"token_id": 1} | dict.fromkeys(DEPTHS, 1),)
    for limits, settings in itertools.product(ways, ({}, SETTINGS)):
        with contextlib.suppress(Exception):
            shrink(config := cls.config_class(), limits, settings)
            with torch.device("meta"):
                size = sum(t.numel() for t in cls(copy.deepcopy(config)).state_dict().values())
            if 0 < size <= ELEMENTS_MAX:
                type(config).from_dict(config.to_dict())  # Validates it.
                yield cls(config)


def changed(model):
    """Stands for training. It also changes constants, which would match without being loaded."""
    for tensor in model.state_dict().values():
        if tensor.is_floating_point():
            tensor.copy_(torch.rand(tensor.shape))
    return model


def reloaded(model, folder):
    torch.manual_seed(0)
    return type(model).from_pretrained(folder)


def differences(model, expected) -> list[str]:
    ours, theirs = model.state_dict(), expected.state_dict()
    return [
        n for n, t in theirs.items() if n not in ours or not same_tensor(ours[n].to(t.dtype), t)
    ]


def names_on_disk(folder: Path) -> set[str]:
    files = [safetensors.safe_open(file, "pt") for file in folder.glob("*.safetensors")]
    return set().union(*(file.keys() for file in files))


def export(run: Path, to: Path) -> None:
    sys.argv = ["tierkeep", "export", str(run), "--to", f"{to}/"]
    if code := command.main():
        raise tierkeep.InvalidError(f"export ended with code {code}")


def round_trip(name: str, folder: Path) -> tuple[str, str]:
    verdict = NOT_BUILT, ""
    for base in tiny_models(getattr(transformers, name, None)):
        try:
            changed(base).save_pretrained(folder / "base")
            expected = reloaded(base, folder / "base")
            model = type(base)(copy.deepcopy(expected.config))
            break
        except Exception as error:
            verdict = NO_REFERENCE, repr(error)
    else:
        return verdict
    with tierkeep.Checkpointer(folder / "run", init_from=folder / "base") as ckpt:
        ckpt.restore({"model": model})
        altered = differences(model, expected)
        if wrong := altered and differences(model, base):
            return WRONG, f"init_from: {wrong}"
        ckpt.save(1, {"model": changed(model)})
    with tierkeep.Checkpointer(folder / "run", init_from=folder / "base") as ckpt:
        ckpt.restore({"model": base})
    if wrong := differences(base, model):
        return WRONG, f"resume: {wrong}"
    export(folder / "run", folder / "ours")
    model.save_pretrained(folder / "theirs")
    if wrong := names_on_disk(folder / "ours") ^ names_on_disk(folder / "theirs"):
        return WRONG, f"names in the export: {sorted(wrong)}"
    exported = reloaded(model, folder / "ours")
    # save_pretrained itself leaves out some tensors, such as fixed position embeddings.
    wrong = differences(exported, model)
    if wrong := wrong and differences(exported, reloaded(model, folder / "theirs")):
        return WRONG, f"export: {wrong}"
    return (AS_SAVED, str(altered)) if altered else (EQUAL, "")


def verdict_of(name: str) -> tuple[str, str]:
    with tempfile.TemporaryDirectory(dir=RAM_PARENT) as folder:
        os.environ.update(TIERKEEP_RAM_DIR=f"{folder}/ram", TIERKEEP_AGENT="off")
        try:
            return round_trip(name, Path(folder))
        except Exception as error:
            return REFUSED if isinstance(error, tierkeep.TierkeepError) else CRASHED, repr(error)


def main(kinds: list[str]) -> int:
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    transformers.logging.disable_progress_bar()
    resource.setrlimit(resource.RLIMIT_DATA, (8 << 30, 8 << 30))  # For a model that stays large.
    # Some default configurations would download that of their backbone.
    sys.modules["huggingface_hub.constants"].HF_HUB_OFFLINE = True
    next(tiny_models(transformers.MixtralForCausalLM))  # Imports most of the library.
    gc.freeze()
    atexit.register(gc.unfreeze)
    names, counts = classes(), collections.Counter()
    for kind in kinds or names:
        verdict, detail = verdict_of(names[kind])
        counts[verdict] += 1
        print(f"{kind}: {verdict} {detail[:300]}", flush=True)
    print(", ".join(f"{counts[verdict]} {verdict}" for verdict in VERDICTS))
    return int(bool(counts[WRONG] or counts[CRASHED] or not counts[EQUAL]))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
