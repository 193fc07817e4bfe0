"""Reads the rank and the number of ranks from the environment variables that launchers set.

There are two kinds of numbers. torchrun, mpirun and srun number the processes that they start.
An indexed Job, a PyTorchJob or a TrainJob numbers its pods, and this number is a rank only if
each pod has one process.

# Invariants

- The number of a pod that may have several processes is never used as a rank.
- If the environment shows that there are other processes, this one never counts as alone. Otherwise
  each process would be rank 0 of 1, and would write the whole run.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from tierkeep.errors import InvalidError

#: (rank, number of ranks, source of both for people).
Found = tuple[int, int, str]


@dataclass(frozen=True, slots=True)
class _Pair:
    number: str
    count: str
    #: The launcher that sets them, for people.
    source: str


# Numbers of processes. mpirun comes before srun, because it may start its daemons through srun. The
# processes then inherit srun's numbers, which are those of the daemons.
_OF_PROCESSES = (
    _Pair("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "mpirun"),
    _Pair("PMI_RANK", "PMI_SIZE", "mpiexec"),
    _Pair("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "srun"),
    _Pair("JAX_PROCESS_ID", "JAX_NUM_PROCESSES", "JAX_PROCESS_ID"),
)

_TORCHRUN = _Pair("RANK", "WORLD_SIZE", "torchrun")
# torchrun's arguments as environment variables. Kubeflow sets them for torchrun.
_NODE = _Pair("PET_NODE_RANK", "PET_NNODES", "PET_NODE_RANK, one process a node")
_EACH = "PET_NPROC_PER_NODE"
_WORKER = _Pair("LWS_WORKER_INDEX", "LWS_GROUP_SIZE", "LeaderWorkerSet")
# Kubernetes sets no variable for the number of completions, so the manifest must set one.
_JOB = _Pair("JOB_COMPLETION_INDEX", "WORLD_SIZE", "indexed Job")

_OTHERWISE = "or give rank= and world_size="


def found(env: Mapping[str, str]) -> Found | None:
    """The rank that the innermost launcher gives; None if nothing shows that there are others.

    Raises:
        InvalidError: there are other processes, and the rank of this one is unknown.
    """
    # torchrun comes first, because its processes inherit the numbers of the
    # launcher that started it.
    return _torchrun(env) or _of_processes(env) or _of_pods(env)


def has_other_nodes(env: Mapping[str, str], world: int) -> bool:
    """Whether the launcher has started `world` ranks, and some of them on other nodes."""
    for here, everywhere in (
        ("LOCAL_WORLD_SIZE", "WORLD_SIZE"),
        ("OMPI_COMM_WORLD_LOCAL_SIZE", "OMPI_COMM_WORLD_SIZE"),
        ("MPI_LOCALNRANKS", "PMI_SIZE"),
    ):
        if env.get(here) and env.get(everywhere):
            return env[here] != env[everywhere] == str(world)
    is_of_srun = env.get("SLURM_STEP_NUM_TASKS") == str(world)
    return is_of_srun and env.get("SLURM_STEP_NUM_NODES", "1") != "1"


def _torchrun(env: Mapping[str, str]) -> Found | None:
    pair = _read(env, _TORCHRUN)
    if pair is None:
        return None
    rank, world = pair
    # A PyTorchJob also sets RANK, to the number of the pod, beside a WORLD_SIZE that counts
    # processes. In a process that torchrun started there, RANK comes from torchrun.
    if _is_of_pod(env, world):
        raise InvalidError(
            f"RANK = {rank} is the number of this pod, but WORLD_SIZE = {world} counts processes "
            f"({_NODE.count} = {env.get(_NODE.count)!r}, {_EACH} = {env.get(_EACH)!r}): "
            f"start the script with torchrun, {_OTHERWISE}"
        )
    is_torchrun = "TORCHELASTIC_RUN_ID" in env
    return rank, world, _TORCHRUN.source if is_torchrun else "RANK and WORLD_SIZE"


def _is_of_pod(env: Mapping[str, str], world: int) -> bool:
    """Whether RANK is the number of a pod that should have several processes."""
    if "LOCAL_RANK" in env:
        return False
    nodes, each = env.get(_NODE.count, ""), env.get(_EACH, "")
    if nodes.isdecimal():
        return int(nodes) != world
    return each.isdecimal() and int(each) > 1


def _of_processes(env: Mapping[str, str]) -> Found | None:
    for pair in _OF_PROCESSES:
        # sbatch sets Slurm's variables for the batch script too, which is no rank. Only srun sets a
        # number as the step id.
        if pair.source == "srun" and not env.get("SLURM_STEP_ID", "").isdecimal():
            continue
        if (read := _read(env, pair)) is not None:
            return *read, pair.source
    return None


def _of_pods(env: Mapping[str, str]) -> Found | None:
    if (nodes := env.get(_NODE.count, "")) != "":
        return _of_nodes(env, nodes)
    if env.get(_WORKER.number):
        return _of_pod(env, _WORKER)
    if env.get(_JOB.number):
        return _of_pod(env, _JOB)
    rank, world = env.get(_TORCHRUN.number, ""), env.get(_TORCHRUN.count, "")
    if rank or world not in ("", "1"):
        there, lacking = ("RANK", "WORLD_SIZE") if rank else ("WORLD_SIZE", "RANK")
        raise InvalidError(
            f"{there} = {rank or world!r}, but {lacking} is not set. Set both if several ranks "
            f'train together; for a single process, set WORLD_SIZE = "1"; {_OTHERWISE}'
        )
    return None


def _of_nodes(env: Mapping[str, str], nodes: str) -> Found | None:
    """The rank in a pod that has arguments for torchrun, in a process that torchrun
    did not start.
    """
    # "1:4" means one to four nodes. With one node, this process counts as alone: a second process
    # there could not take the rank's lock.
    if nodes.rpartition(":")[2] == "1":
        return None
    if env.get(_EACH) == "1" and nodes.isdecimal() and env.get(_NODE.number):
        return _of_pod(env, _NODE)
    raise InvalidError(
        f"{_NODE.count} = {nodes!r}: this pod is one of several, and {_NODE.number} = "
        f"{env.get(_NODE.number)!r} is the number of the pod, not of this process: "
        f"start the script with torchrun, {_OTHERWISE}"
    )


def _of_pod(env: Mapping[str, str], pair: _Pair) -> Found:
    """The number of the pod as the rank, if each pod has one process."""
    if local := env.get("LOCAL_RANK"):
        raise InvalidError(
            f"{pair.number} = {env[pair.number]!r} is the number of this pod, LOCAL_RANK = "
            f"{local!r} that of a process in it, but RANK is not set: set RANK and WORLD_SIZE, "
            f"{_OTHERWISE}"
        )
    read = _read(env, pair)
    if read is not None and read[0] < read[1]:
        return *read, pair.source
    raise InvalidError(
        f"{pair.number} = {env[pair.number]!r}, {pair.count} = {env.get(pair.count)!r}: this pod "
        "may be one of several, and tierkeep cannot know their number. If the pods train together, "
        "one process each, set WORLD_SIZE in the pod's env to their number (the Job's completions; "
        'in a JobSet of several Jobs, set RANK too). If each pod trains alone, set RANK to "0" and '
        f'WORLD_SIZE to "1"; {_OTHERWISE}'
    )


def _read(env: Mapping[str, str], pair: _Pair) -> tuple[int, int] | None:
    number, count = env.get(pair.number, ""), env.get(pair.count, "")
    if not (number and count):
        return None
    if not (number.isdecimal() and count.isdecimal()):
        raise InvalidError(
            f"{pair.number} = {number!r}, {pair.count} = {count!r}: must be whole numbers"
        )
    return int(number), int(count)
