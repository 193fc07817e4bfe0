"""The Rust side. What people use of it is exported by `tierkeep`; the rest is for the files beside
this one.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Literal, final

from typing_extensions import Self

from tierkeep._restore._builder import Key

__all__ = [
    "Events",
    "Found",
    "Gathered",
    "Handle",
    "JoinKey",
    "KeyPair",
    "Progress",
    "Reader",
    "Save",
    "__version__",
    "_force_kernel",
    "agent_peers",
    "are_disjoint",
    "check_bucket",
    "choose_folder",
    "command",
    "decode_tree",
    "describe",
    "differing_tensors",
    "encode_tree",
    "encrypt",
    "end_by_signal",
    "fail_at_exit",
    "flush_log",
    "folder_of",
    "ignore_signal_unless_from",
    "is_local_folder",
    "is_supported",
    "is_url",
    "job_certificate",
    "join_path",
    "list_leaves",
    "match_plain",
    "may_fall_back",
    "memory_left",
    "ml_dtypes",
    "no_counters",
    "node_facts",
    "numpy_dtypes",
    "parse_address",
    "parse_boolean",
    "parse_local",
    "parse_path",
    "path_matches",
    "plain_values",
    "ram_limit",
    "ram_room",
    "reader_for",
    "remove_rehearsal",
    "remove_run",
    "repeat_notice",
    "report_sigterm",
    "rollback_steps",
    "settings_for",
    "size_in_bytes",
    "size_in_words",
    "slices_waited",
    "spell_go_back",
    "split_path",
    "sums_of_words",
    "torch_dtypes",
    "view_folder",
]

__version__: str

@final
class Progress:
    """The progress of one save, at the moment when `Save.progress` was called.

    Attributes:
        step: The step that is being saved, which is the number of completed training steps.
        rank: The rank of this process.
        bytes: The size of this rank's shard, in bytes.
        peer_bytes: The bytes sent to other nodes so far, summed over all copies.
        disk_bytes: The bytes written to disk so far.
        object_bytes: The bytes sent to the bucket so far.
        staged: True once the state has been copied, so that you may change it again.
        ram: True once the complete checkpoint is in RAM, where it survives a crash of the process.
        peer: True once other nodes have copies of every shard, so that the complete checkpoint
            survives the loss of nodes.
        disk: True once the complete checkpoint is on disk, where it survives a reboot.
        object: True once the complete checkpoint is in the bucket and is marked as complete there,
            so that it survives the loss of the cluster.
        skipped: The reason why the step was skipped, or None if it was not skipped.
        error: The first failure of this save, with its causes, or None if nothing has failed.
        done: True once the save has ended, so that none of these values will change any more.
    """

    @property
    def step(self) -> int: ...
    @property
    def rank(self) -> int: ...
    @property
    def bytes(self) -> int: ...
    @property
    def peer_bytes(self) -> int: ...
    @property
    def disk_bytes(self) -> int: ...
    @property
    def object_bytes(self) -> int: ...
    @property
    def staged(self) -> bool: ...
    @property
    def ram(self) -> bool: ...
    @property
    def peer(self) -> bool: ...
    @property
    def disk(self) -> bool: ...
    @property
    def object(self) -> bool: ...
    @property
    def skipped(self) -> str | None: ...
    @property
    def error(self) -> str | None: ...
    @property
    def done(self) -> bool: ...

@final
class Save:
    """A handle on one save, which `Checkpointer.save` returns. Use it to wait for the save, or to
    check its progress.

    With `capture="overlap"`, `save` returns while tierkeep may still be copying the parameters and
    state of the optimizers that you have passed to `Checkpointer.guard`. Before you change these
    tensors in place yourself, call `Save.staged`, which waits for the copy.

    A new checkpoint is at first only in RAM, so a reboot of the machine can lose it until
    `wait("disk")` has returned. Older checkpoints that are already on disk are not at risk.
    """

    @property
    def step(self) -> int:
        """The step that is being saved, which is the number of completed training steps."""

    @property
    def is_due_for_disk(self) -> bool:
        """Whether this step is scheduled to go to disk."""

    @property
    def is_due_for_object(self) -> bool:
        """Whether this step is scheduled to go to the bucket."""

    @property
    def is_skipped_by_outage(self) -> bool:
        """Whether this step was skipped because a tier or the agent did not answer."""

    def staged(self, timeout_s: float | None = None) -> Self:
        """Waits until the state has been copied to RAM, so that you may change it in place.

        Raises:
            DeadlineError: The copy did not finish within `timeout_s` seconds, or within an hour if
                `timeout_s` is None.
            TierkeepError: The save failed.
        """

    def wait(
        self,
        level: Literal["staged", "ram", "peer", "disk", "object"] | str,
        timeout_s: float | None = None,
        scope: Literal["checkpoint", "shard"] | str = "checkpoint",
    ) -> Self:
        """Waits until the checkpoint has reached the tier `level`.

        The tiers are `"ram"`, `"peer"` (another node's RAM), `"disk"` and `"object"` (the bucket).
        You can also pass `"staged"`, which is the earliest point: it waits only until this rank has
        copied its state, so that training may change the state again.

        By default, the method waits for the shards (the parts of the checkpoint) of all ranks. With
        `scope="shard"`, it waits only for this rank's shard. A rank that does not save has no
        shard, so it always waits for the complete checkpoint.

        Raises:
            DeadlineError: The tier was not reached within `timeout_s` seconds, or within an hour if
                `timeout_s` is None. The message names the ranks that were missing.
            UnavailableError: The step will not reach the tier, because its save was skipped, the
                storage was unavailable, or the run has no such tier. For example, a run with
                `replicas=0` or with only one node has no tier `"peer"`. If too few other nodes are
                alive to take the replicas, `wait("peer")` raises this error after the timeout
                `peer_wait_s`.
            InvalidError: `level` is not the name of a tier, or it is `"disk"` although this step is
                not scheduled to go to disk (see `is_due_for_disk`).
            TierkeepError: The save failed for any other reason. You get the subclass for that
                reason, such as `FencedError` if another job has taken over the run.
        """

    def progress(self) -> Progress:
        """Returns the progress of this save at this moment, without waiting."""

@final
class Found:
    """One rank's shard of one checkpoint."""

    @property
    def step(self) -> int: ...
    @property
    def attempt(self) -> int: ...
    @property
    def tree(self) -> Any:
        """The tree, with markers where something must still be made."""

    @property
    def rank(self) -> int:
        """The rank whose shard it is."""

    @property
    def other_ranks(self) -> list[int]:
        """The other ranks that saved the checkpoint."""

    def others(self) -> list[Found]:
        """Their shards."""

    @property
    def tensors(self) -> dict[str, tuple[str, tuple[int, ...]]]:
        """Names to (dtype as in safetensors, shape); of a tensor that is cut, the whole, as the
        tree names it (`path#`).
        """

    @property
    def boxes(self) -> list[tuple[str, list[int], list[int]]]:
        """The boxes in it: (the name of all of the tensor's, `path#`; offset; shape)."""

    @property
    def elsewhere(self) -> dict[str, int]:
        """Names of tensors that other ranks store, to the rank."""

    @property
    def meta(self) -> dict[str, Any]:
        """`metrics`, `tags`, `saved_unix_ms`."""

    def read(
        self, turns: Iterable[Sequence[tuple[Key, Any]]], threads: int | None = None
    ) -> tuple[str, list[str]]:
        """Copies each tensor or box into the torch tensor or numpy array beside it: of its dtype
        and shape, on the CPU, sharing no memory with another of its turn. A turn is filled before
        the next one is asked for. A `_device.upload.Turn` also fills tensors on a GPU. Returns
        the tier that most bytes came from, and a sentence for each damaged copy.
        """

@final
class Reader:
    """The tiers of one run, for reading."""

    def __new__(
        cls,
        destination: str | os.PathLike[str],
        ram_dir: str | os.PathLike[str] | None = None,
        options: dict[str, str] | None = None,
    ) -> Self: ...
    def choose(
        self,
        step: int | None = None,
        attempt: int | None = None,
        ranks: Sequence[int] | None = None,
    ) -> tuple[list[tuple[int, Found]], list[str]]:
        """The checkpoint that a resume would take, or the one that is named: its shards by rank,
        and a sentence for each newer one that was passed over.
        """

    def choose_for(self, rank: int, step: int | None = None, attempt: int | None = None) -> Found:
        """The same for one rank, which need not be one of those that saved."""

    def latest_step(self, to_read: bool = False) -> int | None:
        """The newest complete step, even if it needs nodes that were not reached."""

    def is_running(self) -> bool:
        """Whether the run's job is known to be alive."""

    def steps(self) -> list[dict[str, Any]]:
        """Every checkpoint that any tier holds a part of, oldest first."""

@final
class Gathered:
    """What all ranks saved of one checkpoint, as one state."""

    def __new__(
        cls, reader: Reader, step: int | None = None, attempt: int | None = None
    ) -> Self: ...
    @property
    def found(self) -> Found:
        """The lowest rank's shard, which reads tensors of all."""

    @property
    def skipped(self) -> list[str]:
        """A sentence for each newer checkpoint that was passed over."""

    @property
    def ranks(self) -> list[int]:
        """The ranks that saved, rising."""

    @property
    def tree(self) -> Any:
        """The tree, with markers. Places that only some ranks have come from
        the lowest of them, and so do values that differ.
        """

    @property
    def others(self) -> dict[int, dict[str, tuple[str, tuple[int, ...]]]]:
        """Tensors of the tree that are not in the lowest rank's shard: by rank, as
        `Found.tensors`.
        """

    @property
    def differences(self) -> list[str]:
        """The paths of values, tensors apart, that ranks saved differently."""

    def report(self, values: set[str], tensors: set[str]) -> str | None:
        """A sentence that names these values, and those of the tensors at these paths whose bytes
        differ between ranks; None: there is nothing to name.
        """

@final
class Events:
    """The events of one handle, pulled."""

    def next(
        self, timeout_s: float
    ) -> tuple[Literal["info", "warning", "error"], str, str, int | None, int | None] | None:
        """The next event, waiting up to `timeout_s` seconds: (severity, kind, text, step, go_back).

        If `go_back` is a step, the remedy is a rollback to it, and `text` ends just before that.

        Raises:
            StopIteration: the handle is closed and all is told.
        """

@final
class Handle:
    """One rank's handle on a run."""

    def __new__(
        cls,
        destination: str | os.PathLike[str],
        settings: dict[str, Any],
        allow_pickle: set[str],
        devices: Any,
    ) -> Self: ...
    @property
    def settings(self) -> dict[str, Any]: ...
    @property
    def attempt(self) -> int | None: ...
    @property
    def shard_rank(self) -> int:
        """Whose shard this rank restores: its own where it saves."""

    def begin(
        self,
        how: Literal["newest", "rollback", "fresh", "new", "replace"] | str,
        step: int | None = None,
        attempt: int | None = None,
        accept_older: bool | None = None,
        once: tuple[str, bool] | None = None,
    ) -> Found | None:
        """Decides where this attempt begins and records it; the shard to restore."""

    def examine(self, state: Any) -> int:
        """Walks `state` as a save does: an error where a save would refuse it. How many bytes this
        rank has of it.
        """

    def prepare(self, state: Any) -> int: ...
    def check_slots(self, state: Any) -> int: ...
    def why_no_room(self, state: Any) -> str | None: ...
    def agree_on_init(self, proposal: str) -> str:
        """Which checkpoint of another run all ranks begin with."""

    def set_refusal(self, why: str | None) -> None:
        """Why this rank's restore has failed. `close` passes that to the other ranks."""

    def refusal(self) -> str | None:
        """That text of another rank."""

    def report_init(self, text: str) -> None: ...
    def save(
        self,
        step: int,
        state: Any,
        meta: tuple[dict[str, float], list[str]],
        skip_if_busy: bool,
        guarded: list[Any] | None,
        check: Callable[[int], None] | None = None,
    ) -> Save: ...
    def is_newest_saved(self, step: int) -> bool: ...
    def compare(self, step: int, state: Any, only_weights: bool) -> tuple[str | None, bool]: ...
    def add_to_saved(self, step: int, meta: tuple[dict[str, float], list[str]]) -> Save | None: ...
    @staticmethod
    def watch_skips(save: Save, why_skipped: Callable[[], str | None]) -> None: ...
    def fence(self, timeout_s: float) -> bool: ...
    def fence_host(self, timeout_s: float) -> bool: ...
    def stop_requested(self, step: int, every: int, asked: bool) -> bool: ...
    def stop_requested_soon(self, step: int, asked: bool) -> bool: ...
    def plans_at(self, step: int) -> bool: ...
    def report_failure(self) -> None: ...
    def find_loss(self, suspects: list[int]) -> str | None:
        """The rank or node that the job is known to have lost."""

    def finish(self, timeout_s: float) -> bool:
        """Waits as `close` does, but leaves the handle open."""

    def check_stored(self) -> None:
        """Raises if `close` or `finish` has found that a kept step is lost."""

    def capacity_for_new_run(self) -> tuple[str | None, int, bool] | None:
        """The node, the size, and whether other disks can take the place of a new run's disk."""

    def misses_plans(self) -> bool: ...
    def may_miss_stop(self) -> bool: ...
    def attempt_name(self) -> str | None: ...
    def auto_is_due(self, step: int, limits: tuple[int | None, ...]) -> bool: ...
    def auto_stop_requested(self, step: int, asked: bool) -> bool: ...
    def note_step(self, step: int) -> None: ...
    def note_abort(self, is_aborted: bool) -> None: ...
    def note_outcome(self, is_finished: bool) -> None: ...
    def abandoned_non_finite(self) -> tuple[int, int] | None: ...
    def rollbacks(self) -> set[str]: ...
    def steps_to_skip(self) -> int: ...
    def note_process_age(self, seconds: float) -> None: ...
    def will_save(self) -> None: ...
    def promote(self, step: int) -> None: ...
    def end_with(self, step: int) -> None: ...
    def is_due(self, step: int, proposal: bool) -> bool:
        """Whether all ranks save `step`, of which this rank's clock says `proposal`."""

    def wait_until_idle(self, timeout_s: float) -> str | None:
        """Returns None once the handle is idle, or what is still busy after `timeout_s`."""

    def idle_s(self) -> float: ...
    def close(self, timeout_s: float, now: bool, failed: bool = False) -> bool: ...
    def pin(self, step: int, pinned: bool) -> None: ...
    def reader(self) -> Reader: ...
    def events(self) -> Events: ...
    def counters(self) -> dict[str, float]: ...

def settings_for(destination: str | os.PathLike[str], settings: dict[str, Any]) -> dict[str, Any]:
    """The settings that a rank would have. Nothing is opened."""

def reader_for(destination: str | os.PathLike[str], settings: dict[str, Any]) -> Reader | None:
    """The tiers that a rank with these settings would have, for reading, without owning it. None
    where only the agent may read them.
    """

def node_facts(destination: str | os.PathLike[str], settings: dict[str, Any]) -> dict[str, Any]:
    """The fields of `_nodes.place.Place` that the core knows."""

def memory_left() -> int | None:
    """The bytes that this process's memory limit leaves, if it has one."""

def ram_limit(root: str | os.PathLike[str], bytes_max: int | None) -> int:
    """The memory budget of the RAM tier in `root`, in bytes."""

def check_bucket(destination: str | os.PathLike[str], settings: dict[str, Any]) -> None:
    """Sends one request to the run's bucket, and raises its error."""

def agent_peers(socket: str | os.PathLike[str], all: bool) -> list[str] | None:
    """The name of the agent and, with `all`, those of the live agents that it knows. Empty if it
    does not gossip. None if it does not answer, or refuses this process.
    """

def is_local_folder(path: str | os.PathLike[str]) -> bool:
    """Whether `path` is on a file system that only this host has mounted."""

@final
class KeyPair:
    """A key pair that decrypts one message."""

    def __new__(cls) -> Self: ...
    @property
    def public(self) -> bytes: ...
    def decrypt(self, header: bytes, body: bytes) -> bytes: ...

def encrypt(message: bytes, recipients: list[bytes]) -> tuple[list[bytes], bytes]:
    """A header for each public key, and the body for all."""

@final
class JoinKey:
    """Proves access to the run's storage (`node-agent/src/service/join_key.rs`)."""

    def __new__(
        cls, destination: str | os.PathLike[str], settings: dict[str, Any], is_shared: bool
    ) -> Self: ...
    @property
    def is_required(self) -> bool: ...
    @property
    def place(self) -> str: ...
    def id(self) -> str | None: ...
    def offer(self) -> str: ...
    def fetch(self, id: str) -> None: ...
    def withdraw(self) -> None: ...
    def keep(self) -> None: ...
    def proof(self, text: str) -> str: ...
    def is_proof(self, text: str, proof: str) -> bool: ...

def job_certificate() -> tuple[str, str]:
    """A new certificate and its key for the agents of a job, in PEM."""

def no_counters() -> dict[str, float]:
    """The counters of a rank that is not opened yet: each is 0."""

def command(arguments: Sequence[str]) -> int:
    """Runs the command `tierkeep` with these arguments, the program's name first."""

def describe(tensor: Any) -> dict[str, Any]:
    """What a torch tensor or numpy array is: `dtype` (as in safetensors), `shape`, `device`, `span`
    (the addresses of its first byte and the one after its last), `contiguous`, `writable`.
    """

def encode_tree(state: Any, allow_pickle: set[str] = ...) -> str:
    """The typed JSON that a state's tree is stored as."""

def decode_tree(json: str) -> Any:
    """The marked tree that this typed JSON encodes."""

def path_matches(pattern: str, path: str) -> bool:
    """Whether the glob pattern matches the complete path."""

def are_disjoint(spans: list[tuple[tuple[int, int], bool]]) -> bool: ...
def match_plain(
    rows: list[Any],
    live: dict[Any, Any],
    table: dict[str, Any],
    targets: dict[Any, Any],
    spans: dict[Any, Any],
) -> list[Any]:
    """See `CopyPlan.into_plain`."""

def plain_values(
    items: Iterable[Any], make_other: Callable[..., Any], memory: object | None
) -> list[Any] | None:
    """The values of saved items in new containers. None if `make_other` returns None. With a
    `Builder` as `memory`, it allocates their tensors.
    """

def list_leaves(
    state: Any, keys: Sequence[Any], rules: tuple[Any, ...]
) -> list[tuple[tuple[Any, ...], Any]]:
    """See `_tree.leaves`."""

def sums_of_words(
    tensors: Sequence[Any], factors: Callable[[int, int, int], bytes]
) -> list[int | None]:
    """See `_device.sums`. None for each tensor that is not contiguous in host memory."""

def differing_tensors(shards: list[Found]) -> set[str]:
    """The paths of the tensors whose bytes differ between these shards of one checkpoint."""

def join_path(keys: Iterable[Any]) -> str:
    """The escaped path of the place that these keys lead to."""

def remove_rehearsal(url: str, options: Mapping[str, str]) -> None:
    """Deletes the scratch run of a rehearsal from its bucket."""

def remove_run(
    run: str,
    disk: str | os.PathLike[str] | None,
    ram_dir: str | os.PathLike[str] | None,
    options: Mapping[str, str],
    dry_run: bool,
    force: bool,
) -> str:
    """Removes a run from all its tiers, and returns the report as JSON."""

def parse_boolean(text: str) -> bool | None:
    """None if the text is not a boolean."""

def view_folder(usual: str, settings: dict[str, Any], claims: bool) -> str:
    """What this rank sees of the run's folders, as JSON. With `claims`, it reserves a free one."""

def choose_folder(
    usual: str, settings: dict[str, Any], views: list[str]
) -> tuple[str, bool, str | None, str | None]:
    """The folder for ranks with these views, whether that choice is final, a warning, and the error
    for a start that accepts no older step.
    """

def may_fall_back(accept_older: bool | None) -> bool:
    """Whether a start with this `accept_older` may resume from an older step than the newest."""

def parse_address(given: str | os.PathLike[str]) -> str:
    """A run's URL in its one spelling, or its path with `~` expanded. Refuses a mistyped URL."""

def parse_local(setting: str, given: str | os.PathLike[str]) -> str:
    """The same for a `setting` that must not be a URL."""

def is_url(text: str) -> bool:
    """Whether this is a URL, as in `s3://bucket/root/run`, and not a path."""

def folder_of(url: str) -> str | None:
    """The folder of a `file://` URL."""

def is_supported(text: str) -> bool:
    """Whether this is a path, or the URL of a store that tierkeep supports."""

def parse_path(path: str | os.PathLike[str]) -> str:
    """Expands `~` and `~user`, unless the path exists as written."""

def size_in_bytes(name: str, text: str) -> int:
    """Bytes, of text such as `2GiB`; `name` is for the message."""

def size_in_words(bytes: int) -> str:
    """A number of bytes for people, as in `1.5 GiB`."""

def split_path(path: str) -> list[Any]:
    """The keys that lead to the place with this path; a key that is neither str nor int is a tuple
    of its typed JSON.
    """

def rollback_steps(request: str) -> tuple[int, int]: ...
def repeat_notice(request: str, remedy: str) -> str: ...
def spell_go_back(request: str, call: str | None, used: set[str] = ...) -> str:
    """How the user of `call`, which is a `WayIn`'s value, passes `request` as `rollback_to`."""

def flush_log() -> None:
    """Logs the core's warnings that belong to no handle."""

def ignore_signal_unless_from(number: int, sender: int) -> None:
    """Ignores a signal, unless the process `sender` sends it: then exits with 0."""

def _force_kernel(name: str) -> bool: ...
def ram_room(ram_dir: str | os.PathLike[str], bytes_max: int | None) -> int:
    """The part of the RAM tier's budget that other runs have left for the run in `ram_dir`."""

def slices_waited() -> int:
    """A number that grows several times a second while some thread waits for tierkeep."""

def report_sigterm(pipe: int) -> None:
    """From now on, each SIGTERM also writes a byte to `pipe`."""

def end_by_signal(number: int) -> None:
    """Ends this process as the signal would without any handler."""

def fail_at_exit() -> None:
    """Makes this process exit with 1 if it would exit with 0."""

def torch_dtypes() -> dict[str, str]:
    """Element types by their names in manifests, as attributes of torch."""

def ml_dtypes() -> dict[str, str]:
    """Element types by their names in manifests, as attributes of ml_dtypes."""

def numpy_dtypes() -> dict[str, str]:
    """Element types by their names in manifests, as attributes of numpy."""
