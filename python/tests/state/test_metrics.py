"""The metrics of torchmetrics in a state end as they do without an interruption."""

import pytest
import torch
import torchmetrics

import tierkeep

pytestmark = pytest.mark.slow


def train(run, last):
    model = torch.nn.Linear(1, 1)
    model.best = torchmetrics.MaxMetric()
    others = {
        "all": torchmetrics.CatMetric(),
        "running": torchmetrics.wrappers.Running(torchmetrics.MeanMetric(), 5),
        "tracker": torchmetrics.MetricTracker(torchmetrics.MeanMetric(), maximize=False),
    }
    with tierkeep.Checkpointer(run) as ckpt:
        loop = ckpt.loop({"model": model, **others}, last)
        if len(loop):
            model.best.reset()  # The set-up of each start.
        for step in loop:
            if step % 3 == 1:
                others["tracker"].increment()
            for metric in (model.best, *others.values()):
                metric(torch.tensor(1 / step))
    values = [one.compute() for one in (model.best, *others.values())]
    return [one.tolist() for one in (*values, others["tracker"].compute_all())]


@pytest.mark.filterwarnings("ignore:The ``compute`` method")
def test_metrics_of_a_resumed_and_of_a_finished_loop_equal_the_plain_ones(run):
    expected = train(run.with_name("plain"), 10)
    train(run, 8)
    assert train(run, 10) == train(run, 10) == expected
