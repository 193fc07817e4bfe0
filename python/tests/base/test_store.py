"""Ranks meet through the store of their process group: with no collective, and with no secret."""

import contextlib
import itertools
import json
import os
import random
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import folder_jobs
import ports
import pytest
import torch
import torch.distributed as dist
from repository import python_path

import tierkeep


def test_only_the_recipient_decrypts_and_only_an_unchanged_message():
    from tierkeep._tierkeep import KeyPair, encrypt

    good, other, *pairs = (KeyPair() for _ in range(2 + 80 + 22))
    (header, *headers), body = encrypt(b"secret", [pair.public for pair in (good, *pairs)])
    assert good.decrypt(header, body) == b"secret"
    wrong = [(other, header, body), (KeyPair(), b"", body)]
    for at, (pair, own) in enumerate(zip(pairs, headers, strict=True)):
        changed = bytearray(own + body)
        changed[at] ^= 1 << random.randrange(8)
        wrong.append((pair, bytes(changed[: len(own)]), bytes(changed[len(own) :])))
    for pair, *message in wrong:
        with pytest.raises(tierkeep.InvalidError, match="job's key"):
            pair.decrypt(*message)
    with pytest.raises(tierkeep.InvalidError, match="job's key"):
        encrypt(b"secret", [bytes(32)])


def as_node(ram, rank):
    """A RAM tier of its own makes a rank a node."""
    return {
        "TIERKEEP_RAM_DIR": f"{ram}/{rank}",
        "TIERKEEP_STATE_DIR": f"{ram}/state",
        "TIERKEEP_AGENT": "job",
        "TIERKEEP_AGENT_IDLE": "20s",
        "TIERKEEP_SOCKET_IFNAME": "lo",
    }


def assert_has_no_secret(traffic, ram):
    assert b"folder_id" in traffic
    for name in ("cluster_key", "tls_key"):
        first, second = (file.read_bytes() for file in ram.glob(f"*/.job-*/{name}"))
        assert first == second
        for line in first.splitlines():
            assert line not in traffic and line.hex().encode() not in traffic


@pytest.mark.long
def test_file_store_never_contains_the_key_of_the_job(run, ram, tmp_path):
    words = [sys.executable, __file__, run, f"file://{tmp_path}/store"]
    with contextlib.ExitStack() as stack:
        ranks = []
        for rank in "01":
            env = os.environ | python_path() | as_node(ram, rank) | {"RANK": rank}
            process = subprocess.Popen(
                words, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            ranks.append(stack.enter_context(process))
        stack.callback(lambda: [rank.stdin.close() for rank in ranks])
        assert all(rank.stdout.readline() for rank in ranks)
        assert_has_no_secret((tmp_path / "store").read_bytes(), ram)
    assert [rank.returncode for rank in ranks] == [0, 0]


def test_rendezvous_of_tierkeep_run_never_carries_the_key_of_the_job(run, ram, tmp_path):
    def node(rank, port):
        flags = ("--nodes=2", f"--node-rank={rank}", f"--coordinator=127.0.0.1:{port}")
        return folder_jobs.Wrapper(run, tmp_path / f"out{rank}", *flags, **as_node(ram, rank))

    def forward(source, target):
        while data := source.recv(1 << 16):
            traffic.extend(data)
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)

    traffic, port = bytearray(), ports.reserve()
    with socket.create_server(("127.0.0.1", 0)) as proxy, ThreadPoolExecutor(2) as pool:
        (first := node(0, port)).expect("is waiting for the others")
        nodes = [first, node(1, proxy.getsockname()[1])]
        with proxy.accept()[0] as one, socket.create_connection(("127.0.0.1", port)) as other:
            for ends in itertools.permutations([one, other]):
                pool.submit(forward, *ends)
            try:
                assert [wrapper.started() for wrapper in nodes] == ["", ""]
                assert_has_no_secret(bytes(traffic), ram)
            finally:
                folder_jobs.end(*nodes)


@pytest.mark.long
def test_each_restart_by_torchrun_gets_a_new_id_and_resumes(run):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    torchrun += ["--max-restarts=2", "--master-addr=127.0.0.1", f"--master-port={ports.reserve()}"]
    env = os.environ | python_path()
    output = subprocess.check_output([*torchrun, __file__, run], stdin=subprocess.DEVNULL, env=env)
    starts = sorted(map(json.loads, set(output.splitlines())))
    assert [step for step, _ in starts] == [1, 2, 3]
    assert len({name for _, name in starts}) == 3


def main(run, init_method=None):
    with os.fdopen(os.dup(1), "w") as out:
        os.dup2(2, 1)
        # This backend connects to nobody, and every collective fails.
        dist.Backend.register_backend(
            "unusable", lambda _, rank, size, __: dist.ProcessGroup(rank, size), devices=["cpu"]
        )
        dist.init_process_group("unusable", init_method, rank=int(os.environ["RANK"]), world_size=2)
        with tierkeep.Checkpointer(run) as ckpt:
            found = ckpt.restore(state := {"w": torch.ones(4)})
            step = found.step + 1 if found else 1
            ckpt.save(step, state).wait("disk")
            print(json.dumps([step, ckpt.settings["attempt_id"]]), file=out, flush=True)
            sys.stdin.read()
            if not init_method and step < 3:
                os._exit(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
