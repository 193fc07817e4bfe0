"""`Rng`: the state of the random number generators, as an object that a script puts
into its state.
"""

from __future__ import annotations

import array
import contextlib
import importlib
import logging
import random
import sys
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

from tierkeep._base.settings._versions import module_if_has
from tierkeep._state import _encoded

logger = logging.getLogger("tierkeep")

#: The kinds of GPUs. Each is a module of torch, and the key of its generators in a saved `Rng`.
GPU_KINDS = ("cuda", "xpu")
# The state of a GPU's generator is its seed, followed by its offset, which is 0 until it is used.
_OFFSET_BYTES = 8


class Rng:
    """Saves and restores the global random number generators of the process. These are Python's
    generator and, if the script has imported these libraries, the generators of numpy and torch (on
    the CPU and on every CUDA or XPU device).

    Put an `Rng` into the state, as in `{"model": model, "rng": tierkeep.Rng()}`. tierkeep restores
    the `Rng` last, because restoring other objects may draw random numbers. An `Rng` does not cover
    generators that you have created yourself (`torch.Generator`, `numpy.random.Generator`), so add
    their state separately.

    If a rank resumes with its parameters on another GPU, that GPU continues the random sequence of
    the old one. If you resume with more saving ranks than before, the checkpoint has no generators
    for the new ranks. Each of them then gets a random sequence of its own, which is derived from
    the saved generators and from its rank number.

    With `ranks=[0]`, the checkpoint has only the generators of rank 0, so the other ranks resume
    from those. If your script has passed the same seed to `torch.manual_seed` on ranks 0 and 1,
    rank 1 gets a copy of rank 0's generators, and applies the GPU generator's state to its own
    GPU. If the seeds differ, tierkeep derives a new sequence for rank 1, so that the two ranks
    still draw different numbers.
    """

    def state_dict(self) -> dict[str, Any]:
        """Returns the current states of the generators."""
        if module_if_has("numpy", "ndarray"):
            importlib.import_module("numpy.random")  # numpy imports it only at its first use.
        return imported_states()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores the generators, except for GPUs that this process lacks. The current
        device gets the state of the device that was current in the save.
        """
        python = state["python"]
        words = array.array("I")
        words.frombytes(python["words"])
        random.setstate((python["version"], tuple(words), python["gauss"]))
        # Import the library if necessary. Otherwise a generator that the script first uses later
        # would start anew, unnoticed.
        if "numpy" in state:
            importlib.import_module("numpy").random.set_state(state["numpy"])
        if "torch" in state:
            torch = importlib.import_module("torch")
            torch.set_rng_state(state["torch"].cpu())
            for kind in filter(state.get, GPU_KINDS):
                _load_gpus(kind, state[kind], state.get(f"{kind}_device"))

    def load_for_rank(self, state: dict[str, Any], rank: int) -> None:
        """Seeds the generators of a rank that has no state in the checkpoint. The seed comes from
        another rank's state and from the number of this rank. So it is the same at each restore,
        and no two ranks get the same numbers.
        """
        import hashlib  # Only here: it loads OpenSSL, 3 MB that an agent does not need.

        known = hashlib.blake2b(state["python"]["words"], key=rank.to_bytes(8, "little"))
        if "torch" in state:
            known.update(state["torch"].numpy().tobytes())
        seed = int.from_bytes(known.digest()[:8], "little")
        random.seed(seed)
        if "numpy" in state:
            halves = [seed & 0xFFFFFFFF, seed >> 32]
            importlib.import_module("numpy").random.seed(halves)
        if "torch" in state:
            # This also seeds the GPUs.
            importlib.import_module("torch").manual_seed(seed)

    @staticmethod
    def has_other_seed(state: dict[str, Any]) -> bool:
        """Whether the script has seeded torch otherwise than on the rank that saved `state`."""
        torch = module_if_has("torch", "get_rng_state", "cuda")
        if torch is None or "torch" not in state:
            return False
        saved = torch.Generator()
        saved.set_state(state["torch"].cpu())
        return bool(saved.initial_seed() != torch.initial_seed())

    def __repr__(self) -> str:
        return "Rng()"


def imported_states() -> dict[str, Any]:
    """The states of the global generators that exist now."""
    version, words, gauss = random.getstate()
    # 625 words of 32 bits. As bytes they take a tenth of the space of a list of ints.
    packed = array.array("I", words).tobytes()
    state: dict[str, Any] = {"python": {"version": version, "words": packed, "gauss": gauss}}
    if module_if_has("numpy.random", "get_state"):
        state["numpy"] = sys.modules["numpy"].random.get_state(legacy=False)
    torch = module_if_has("torch", "get_rng_state", "cuda")
    if torch is not None:
        state["torch"] = torch.get_rng_state()
        for kind, gpus in gpus_in_use(torch).items():
            state[kind] = gpus.get_rng_state_all()
            state[f"{kind}_device"] = _current_device(gpus)
    return state


@contextlib.contextmanager
def kept() -> Iterator[None]:
    """Undoes what the block draws from the global generators."""
    before = Rng().state_dict()
    try:
        yield
    finally:
        Rng().load_state_dict(before)


def plain(state: Any) -> Any:
    """States of generators without tensors and arrays, so that `==` compares them."""
    if _encoded.is_dense_tensor(state):
        return _encoded.bytes_of(state)
    if _encoded.is_plain_array(state):
        return state.tolist()
    if isinstance(state, dict):
        return {key: plain(value) for key, value in state.items()}
    if type(state) is tuple and _encoded.is_plain_array(state[1]):  # numpy's `RandomState`.
        return tuple(map(plain, state))
    return list(map(plain, state)) if type(state) is list else state


def differing(states: dict[str, Any], others: dict[str, Any]) -> dict[str, Any]:
    """Those of the plain `states` that `others` does not have."""
    return {name: state for name, state in states.items() if state != others.get(name)}


def is_generator(value: Any) -> bool:
    """Whether `value` is a random number generator of Python, NumPy or PyTorch."""
    kinds = [random.Random]
    if torch := module_if_has("torch", "Generator"):
        kinds.append(torch.Generator)
    if of_numpy := module_if_has("numpy.random", "Generator"):
        kinds += [of_numpy.Generator, of_numpy.RandomState]
    return type(value) in kinds


def for_other_gpus(state: dict[str, Any], moves: Mapping[str, str | None]) -> dict[str, Any]:
    """Adapts the state of an `Rng` to a model that has moved, as from `cuda:0` to `cuda:1`. The
    script need not have made its GPU the current one.
    """
    pairs = [(old.partition(":"), new.partition(":")) for old, new in moves.items() if new]
    for kind in filter(state.get, GPU_KINDS):
        saved = state[kind]
        own = [(int(old[2]), int(new[2])) for old, new in pairs if old[0] == new[0] == kind]
        if any(old != new for old, new in own):
            states = [*saved, *saved[-1:] * (1 + max(new for _, new in own) - len(saved))]
            for old, new in reversed(own):
                states[new] = saved[old]
            state = {**state, kind: states, f"{kind}_device": None}
    return state


def for_other_rank(state: dict[str, Any]) -> dict[str, Any]:
    """Adapts the state of an `Rng` for a rank that did not save it.

    A process has a generator for each visible GPU, but only those of its own devices advance. This
    rank uses other devices than the rank that saved, and need not have made one of them current. So
    the unused generators get the position of the used ones.
    """
    for kind in GPU_KINDS:
        if used := [one for one in state.get(kind, []) if _as_bytes(one)[-_OFFSET_BYTES:].any()]:
            states = _spread(kind, state[kind], used, state.get(f"{kind}_device"))
            state = {**state, kind: states, f"{kind}_device": None}
    return state


def _spread(kind: str, saved: list[Any], used: list[Any], saved_device: int | None) -> list[Any]:
    torch = sys.modules["torch"]
    gpus = getattr(torch, kind)
    states = [
        one if any(one is other for other in used) else used[device % len(used)]
        for device, one in enumerate(saved)
    ]
    states += [used[device % len(used)] for device in range(len(saved), gpus.device_count())]
    if saved_device is not None and (current := _current_device(gpus)) is not None:
        states[current] = states[saved_device]
    if gpus.is_initialized():
        # The script may have given each rank its own seed, as with `torch.cuda.manual_seed`.
        for device, live in enumerate(gpus.get_rng_state_all()):
            seed, offset = (
                _as_bytes(live)[:-_OFFSET_BYTES],
                _as_bytes(states[device])[-_OFFSET_BYTES:],
            )
            states[device] = torch.cat([seed, offset]).view(live.dtype)
    return states


def _load_gpus(kind: str, states: list[Any], saved_device: int | None) -> None:
    gpus = getattr(sys.modules["torch"], kind)
    devices = gpus.device_count()
    if devices < len(states):
        # A job with fewer devices in each process may go on: it is no longer the same job anyway.
        logger.info(
            "random numbers of %d %s devices were saved, this process has %d: restore leaves "
            "out those of the other devices",
            len(states),
            kind.upper(),
            devices,
        )
    by_device = dict(enumerate(states[:devices]))
    if saved_device is not None and (current := _current_device(gpus)) is not None:
        by_device[current] = states[saved_device]
    if not gpus.is_initialized() and gpus.is_available():
        # Or torch would queue these states, and apply the script's earlier seed after them.
        with contextlib.suppress(RuntimeError):  # The script cannot use these devices either.
            gpus.init()
    for device, state in by_device.items():
        gpus.set_rng_state(state.cpu(), device)


def gpus_in_use(torch: Any) -> dict[str, Any]:
    """The modules of torch, such as `torch.cuda`, for the kinds of GPUs that it has initialised."""
    modules = {kind: getattr(torch, kind, None) for kind in GPU_KINDS}
    return {kind: gpus for kind, gpus in modules.items() if gpus and gpus.is_initialized()}


def _as_bytes(state: Any) -> Any:
    return state.view(sys.modules["torch"].uint8)


def _current_device(gpus: Any) -> int | None:
    """The current device of a module such as `torch.cuda`, or None. Does not initialise it."""
    if not gpus.is_initialized():
        return None
    try:
        return int(gpus.current_device())
    except (RuntimeError, AttributeError):  # No driver, or a build of torch without these devices.
        return None


def checksums() -> dict[str, int]:
    """A checksum of each global generator that does not reveal its seed, by its module."""
    found = {"random": zlib.crc32(array.array("I", random.getstate()[1]))}
    if module_if_has("numpy.random", "get_state"):
        state = sys.modules["numpy"].random.get_state(legacy=False)["state"]
        found["numpy.random"] = zlib.crc32(state["key"] if "key" in state else repr(state).encode())
    elif module_if_has("numpy", "ndarray"):
        # It will get a random seed when it is imported, which takes 15 ms.
        found["numpy.random"] = random.SystemRandom().getrandbits(32)
    return found


def seeds_now() -> dict[str, int]:
    """`checksums`, and a checksum of torch's seed."""
    torch = module_if_has("torch", "initial_seed")
    return checksums() | ({"torch": zlib.crc32(b"%d" % torch.initial_seed())} if torch else {})


def reseeded(own: dict[str, int], saved: dict[str, int]) -> dict[str, Any]:
    """The states of the global generators that this script has seeded otherwise than the one that
    saved. Both arguments are from `seeds_now`. Call it before a restore.
    """
    of_torch = ("torch", *GPU_KINDS, *(f"{kind}_device" for kind in GPU_KINDS))
    keys = {"random": ("python",), "numpy.random": ("numpy",), "torch": of_torch}
    changed = {key for name in own if own[name] != saved.get(name, own[name]) for key in keys[name]}
    return {key: state for key, state in Rng().state_dict().items() if key in changed}


def positions(seeds: dict[str, int]) -> dict[str, tuple[int, int]]:
    """Checksums of the seed and of the present state of each global generator. `seeds` are the
    `checksums` from before the training.
    """
    states = imported_states()
    found = {}
    if "random" in seeds:
        found["python"] = (seeds["random"], zlib.crc32(states["python"]["words"]))
    if "numpy.random" in seeds and "numpy" in states:
        numbers = states["numpy"]["state"].values()
        data = repr([one.tolist() if hasattr(one, "tolist") else one for one in numbers])
        found["numpy"] = (seeds["numpy.random"], zlib.crc32(data.encode()))
    if "torch" in states:
        seed = sys.modules["torch"].initial_seed()
        found["torch"] = (seed, zlib.crc32(bytes(states["torch"].tolist())))
    for kind in filter(states.get, GPU_KINDS):
        each = [bytes(_as_bytes(one).tolist()) for one in states[kind]]
        # Ranks use different devices, so the generator that has advanced most stands for all.
        used = max(each, key=lambda one: int.from_bytes(one[-_OFFSET_BYTES:], "little"))
        found[kind] = (zlib.crc32(used[:-_OFFSET_BYTES]), zlib.crc32(used))
    return found


def separate(rank: int, own: dict[str, int], saved: dict[str, int]) -> None:
    """Called after a restore of another rank's state. Gives new seeds to the generators that began
    differently on the two ranks. `own` and `saved` are their `checksums` from before the training.
    """
    for name, now in checksums().items():
        if name in own and own[name] not in (now, saved.get(name, own[name])):
            module = importlib.import_module(name)
            module.seed(zlib.crc32(f"{rank} {module.random()}".encode()))
