"""Measures one tool on the Llama: `python bench_torch.py TOOL GB RAM_FOLDER save|resume`.

No tool writes to a disk. The other tools write to shared memory, as tierkeep does.
"""

from __future__ import annotations

import itertools
import os
import statistics
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Literal

import torch
from launch import rank_variables
from llama import Training, seconds
from worker import IS_PROFILED, IS_SIMULATED, emit, end, profile, wait_for_turn

import tierkeep


def rounds(count: int) -> range:
    return range(1 if IS_SIMULATED else count)


def checkpointer(capture: Literal["now", "overlap"]) -> tierkeep.Checkpointer:
    return tierkeep.Checkpointer(os.path.abspath("run"), capture=capture, disk_every=10**9)


class Dma:
    """Copies the state to and from pinned memory, which is as fast as the link allows."""

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        sizes = [one.numel() for one in tensors]
        buffer = torch.empty(sum(sizes), device="cpu", pin_memory=True)
        self.pairs = list(zip(buffer.split(sizes), (one.view(-1) for one in tensors), strict=True))
        seconds(self.down)

    def down(self) -> None:
        for host, device in self.pairs:
            host.copy_(device, non_blocking=True)

    def up(self) -> None:
        for host, device in self.pairs:
            device.copy_(host, non_blocking=True)


class DeviceMemory:
    """Counts torch's allocations at their peak, and the growth of memory outside its allocator."""

    def __init__(self) -> None:
        self.allocated, self.outside = self._now()

    @staticmethod
    def _now() -> tuple[int, int]:
        if IS_SIMULATED:
            return 0, 0
        free, total = torch.cuda.mem_get_info()
        torch.cuda.reset_peak_memory_stats()
        return torch.cuda.memory_allocated(), total - free - torch.cuda.memory_reserved()

    def extra_mib(self, work: Callable[[], object], *, state_bytes: int = 0) -> float:
        """No step runs beside `work`, because its activations would hide the peak."""
        self._now()
        work()
        peak = 0 if IS_SIMULATED else torch.cuda.max_memory_allocated()
        inside, outside = peak - self.allocated - state_bytes, self._now()[1] - self.outside
        print(f"Extra device memory: {inside} bytes in torch's allocator, and {outside} outside.")
        return (max(0, inside) + max(0, outside)) / 2**20


def lost_time(
    training: Training, save: Callable[[], object], is_busy: Callable[[], bool], count: int
) -> None:
    """Compares a save and the steps that it overlaps with the plain steps before and after them,
    so that a drift of the GPU's clock cancels out.
    """
    before, lost, calls, usual = [training.step(), training.step()], [], [], []
    for _ in rounds(count):
        calls.append(seconds(save))
        steps = [training.step(), training.step()]
        while is_busy():
            steps.append(training.step())
        after = [training.step(), training.step()]
        usual.append(statistics.median(before + after))
        lost.append(calls[-1] + sum(steps) - len(steps) * usual[-1])
        before = after
    emit(lost_s=lost, save_s=calls, step_s=usual, lost_range_s=max(lost) - min(lost))


def item_delay(training: Training, save: Callable[[], object], rows: int) -> float:
    """How much later `loss.item()` returns after a forward pass if a copy is running."""

    def until_item(before: Callable[[], object]) -> float:
        losses: list[torch.Tensor] = []
        before()
        took = seconds(lambda: (losses.append(training.forward(rows)), losses[0].item()))
        training.update(losses.pop())
        return took

    until_item(lambda: None)
    return statistics.median(until_item(save) - until_item(lambda: None) for _ in rounds(3))


def save_with_tierkeep(training: Training, capture: Literal["now", "overlap"]) -> None:
    dma, numbers = Dma(training.tensors()), itertools.count(1)
    memory, ckpt = DeviceMemory(), checkpointer(capture)
    ckpt.restore(training.state)
    ckpt.guard(training.optimizer)

    def save() -> None:
        ckpt.save(next(numbers), training.state)

    def save_completely() -> None:
        save()
        ckpt.wait_all("ram")

    steps, saves = [training.step(), training.step()], []
    for _ in rounds(4):
        saves.append(seconds(save))
        steps += [training.step(), training.step()]
    emit(longest_first_step_s=max(steps), longest_first_save_s=max(saves))
    print("The first steps:", steps, "\nThe first saves:", saves)
    ckpt.wait_all("ram")
    saves, down, up = [], [], []
    for _ in rounds(5):
        down.append(seconds(dma.down))
        up.append(seconds(dma.up))
        if capture == "now":
            training.step()
            saves.append(seconds(save))
            ckpt.wait_all("ram")
    emit(dma_down_s=down, dma_up_s=up, **({"save_s": saves} if saves else {}))
    emit(extra_mib=memory.extra_mib(save_completely))
    if capture == "overlap":  # The optimizer waits for the copy, so two steps cover a save.
        lost_time(training, save, lambda: False, 7)
        emit(item_delay_s=item_delay(training, save, training.rows))
        emit(short_item_delay_s=item_delay(training, save, 1))
    if IS_PROFILED:
        training.step()
        profile(f"a save with capture={capture}, until it is in RAM", save_completely)
    training.step()
    emit(digest=(digest := training.digest()))
    save()
    training.step()
    ckpt.wait_all("ram")
    if capture == "overlap":
        ckpt.restore(training.state)
        assert training.digest() == digest, "an overlapped save has stored other bytes"
    end()


def save_with_dcp(training: Training, folder: str) -> None:
    """DCP's fastest mode stages in the background to pinned memory, and writes in a process."""
    import multiprocessing

    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
    from torch.distributed.checkpoint.state_dict import get_state_dict
    from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

    os.environ.update(rank_variables(1)[0])
    torch.distributed.init_process_group("gloo")
    stager = DefaultStager(StagingOptions(not IS_SIMULATED, True, True, not IS_SIMULATED))
    options = {"async_stager": stager, "async_checkpointer_type": AsyncCheckpointerType.PROCESS}
    model, optimizer = get_state_dict(training.model, training.optimizer)
    state, results = {"model": model, "optimizer": optimizer}, []

    def save() -> None:
        results.append(dcp.async_save(state, checkpoint_id=folder, **options))

    def is_busy() -> bool:
        return not results[-1].upload_completion.done()

    emit(first_save_s=seconds(lambda: (save(), results[-1].upload_completion.result())))
    training.before_update = lambda: results[-1].staging_completion.result()
    lost_time(training, save, is_busy, 3)
    emit(digest=training.digest())
    save()
    for result in results:
        result.upload_completion.result()
    for child in multiprocessing.active_children():
        child.kill()
    end()


def resumer(tool: str, training: Training, path: str) -> Callable[[], Any]:
    """Imports the tool, and returns the function that resumes with it."""
    model, optimizer = training.model, training.optimizer

    def with_tierkeep() -> tierkeep.Checkpointer:
        found = (ckpt := checkpointer("now")).restore(training.state)
        assert found is not None and found.tier == "ram", f"not resumed from RAM: {found}"
        return ckpt

    def with_torch() -> None:
        found = torch.load(path, map_location=next(model.parameters()).device, mmap=True)
        model.load_state_dict(found["model"])
        optimizer.load_state_dict(found["optimizer"])

    if tool != "dcp":
        return with_torch if tool == "torch" else with_tierkeep
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    def with_dcp() -> None:
        found = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
        dcp.load(found, checkpoint_id=path)
        parts = {"model_state_dict": found["model"], "optim_state_dict": found["optimizer"]}
        set_state_dict(model, optimizer, **parts)

    return with_dcp


def resume(tool: str, training: Training, path: str) -> None:
    work, kept = resumer(tool, training, path), []  # Closing a Checkpointer is no part of a resume.
    wait_for_turn()

    def measure() -> None:
        emit(resume_s=seconds(lambda: kept.append(work())))

    if IS_PROFILED:
        profile("a resume", lambda: kept.append(work()))
    else:
        moments = 2 * sum(one.nbytes for one in training.model.parameters())
        emit(resume_extra_mib=DeviceMemory().extra_mib(measure, state_bytes=moments))
    emit(digest=training.digest())
    end()


def main(tool: str, gigabytes: str, ram: str, action: str) -> None:
    torch.manual_seed(int(action == "resume"))
    training, path = Training(float(gigabytes)), f"{ram}/checkpoint"
    if action == "resume":
        resume(tool, training, path)
    if tool == "torch":
        training.step()
    else:
        training.calibrate()
    tensors = training.tensors()
    emit(state_gb=sum(one.nbytes for one in tensors) / 1e9, tensors=len(tensors))
    if tool == "torch":
        state = {name: one.state_dict() for name, one in training.state.items()}
        emit(save_s=seconds(partial(torch.save, state, path)), digest=training.digest())
    elif tool == "dcp":
        save_with_dcp(training, path)
    else:
        save_with_tierkeep(training, "overlap" if tool == "overlap" else "now")
    end()


if __name__ == "__main__":  # The process that DCP starts imports this file again.
    main(*sys.argv[1:])
