"""Ranks get one answer through a store, whichever of them are late or were killed before."""

import contextlib
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch.distributed as dist
from processes import ended, start
from seeds import SEED

import tierkeep
from tierkeep._cluster.ranks.group import Group
from tierkeep._cluster.ranks.store import _ForeignStore, _TorchStore

#: Only a test that fails waits this long.
SECONDS = 60


class KilledError(BaseException):
    pass


class DyingStore:
    """Ends all ranks of a start when they have used up `calls`."""

    def __init__(self, store, calls, names=None):
        self._store = store
        self._calls = calls
        self._names = names

    def __getattr__(self, name):
        assert self._names is None or name in self._names
        if next(self._calls, None) is None:
            raise KilledError
        return getattr(self._store, name)


@pytest.fixture(params=["file", "tcp"])
def store(request, tmp_path):
    if request.param == "file":
        return dist.FileStore(str(tmp_path / "store"), -1)
    return dist.TCPStore("127.0.0.1", 0, is_master=True, timeout=timedelta(seconds=SECONDS))


def on_ranks(order, main):
    with ThreadPoolExecutor(len(order)) as pool:
        started = {rank: pool.submit(main, rank) for rank in order}
    return [started[rank].result() for rank in sorted(order)]


class BasicStore(_ForeignStore):
    def __init__(self, store, calls):
        super().__init__(DyingStore(store, calls, ("set", "get", "add")), None)


@pytest.mark.parametrize("is_basic", [False, True])
def test_ranks_meet_whatever_killed_ranks_have_left_in_the_store(store, is_basic):
    pick = random.Random(SEED)

    def one_start(number, size, calls):
        ours = BasicStore(store, calls) if is_basic else _TorchStore(DyingStore(store, calls), None)

        def main(rank):
            with contextlib.suppress(KilledError):
                for call in range(2):
                    group = Group(rank, size, ours, "topic").meet(SECONDS)
                    reports = group.decide(lambda call=call: [number, call, rank], list, SECONDS)
                    assert reports == [[number, call, other] for other in range(size)]
                return True

        return on_ranks(pick.sample(range(size), size), main)

    for number in range(30):
        size = pick.randint(2, 4)
        is_killed = number % 3 < 2
        calls = iter(range(pick.randrange(80) if is_killed else 10**7))
        assert one_start(number, size, calls) == [True] * size or is_killed


def test_ranks_get_one_answer_however_late_they_come(store):
    pick = random.Random(SEED)

    def one_step(step, late, impatient):
        has_given_up = threading.Event()

        def main(rank):
            if rank in late:
                assert has_given_up.wait(SECONDS)
            group = Group(rank, 3, _TorchStore(store, None), "series")
            seconds = pick.choice([0, 0.002]) if rank == impatient else SECONDS
            answer = group.try_decide(str(step), rank + step, sum, seconds, lambda: False)
            has_given_up.set()
            return answer

        return on_ranks(range(3), main)

    keys = store.num_keys()
    assert one_step(0, [], None) == [3, 3, 3]
    assert store.num_keys() == keys
    for step in range(1, 40):
        impatient, *others = pick.sample(range(3), 3)
        late = others[: pick.randrange(3)]
        [answer] = set(one_step(step, late, impatient))
        assert answer is None or (not late and answer == 3 + 3 * step)


def test_error_names_the_rank_that_has_not_come(store):
    def main(rank):
        with pytest.raises(tierkeep.DeadlineError, match="for rank 1\\."):
            Group(rank, 3, _TorchStore(store, None), "start").decide(None, list, 0.5)

    store.set("start/1/2", "{}")  # So the test does not depend on the speed of rank 2.
    on_ranks([0, 2], main)


@pytest.mark.slow
def test_ranks_agree_in_the_store_of_jax():
    script = """
        import os, jax
        from tierkeep._cluster.ranks.entries import SharedEntries
        from tierkeep._cluster.ranks.group import Group
        rank = int(os.environ["RANK"])
        jax.distributed.initialize(
            f"127.0.0.1:{os.environ['MASTER_PORT']}", 2, rank, cluster_detection_method="deactivate"
        )
        first = SharedEntries(rank, 2).post("key", str(rank))
        for _ in range(2):
            group = Group.named(rank, 2, "topic").meet(60)
            assert group.decide(lambda: first, lambda all: len(set(all)), 60) == 1
        group.decide(None, list, 60)
        keys = jax._src.distributed.global_state.client.key_value_dir_get(group._prefix + "/1")
        assert not keys, keys
    """
    for code, _, log in list(map(ended, start(2, script))):
        assert code == 0, log
