"""A Lightning job that a signal stops does not pass for a finished one, nor the reverse."""

import functools
import random
import signal

import numpy as np
import pytest
import test_lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins.environments import SLURMEnvironment
from same import fingerprint
from test_lightning import STEPS, Counts, fit

from tierkeep._run import _stop

pytestmark = [pytest.mark.slow, *test_lightning.pytestmark]


def sigterm_in(step):
    return step - 1, lambda: signal.raise_signal(signal.SIGTERM)


@pytest.mark.parametrize("at", [1, STEPS, STEPS + 2])
@pytest.mark.parametrize("min_epochs", [None, 2])
def test_stopped_job_exits_and_calls_only_the_hooks_of_an_undisturbed_one(run, at, min_epochs):
    def job(name, stop, calls):
        names = ("epoch_start", "epoch_end", "batch_start", "batch_end", "end")
        names = (*(f"on_train_{one}" for one in names), "on_fit_end", "on_exception")
        hooks = {name: lambda *_, name=name: calls.append(name) for name in names}
        recorder = functools.partial(LambdaCallback, **hooks)
        return fit(run / name, stop, callbacks=[recorder], min_epochs=min_epochs)

    (result, _), _, _ = job("undisturbed", None, expected := [])
    with pytest.raises(SystemExit, match="143"):
        job("stopped", sigterm_in(at), calls := [])
    assert calls == [*expected[: len(calls) - 1], "on_exception"]
    _stop.forget()
    (resumed, _), begin, _ = job("stopped", None, [])
    assert (resumed, begin) == (result, at)


def test_stopped_job_flushes_its_logger(run, tmp_path):
    logger = CSVLogger(tmp_path, version=0)

    def log(*_):
        logger.log_metrics({"marker": 1}, step=1)

    callbacks = [lambda: LambdaCallback(on_train_batch_end=log)]
    with pytest.raises(SystemExit, match="143"):
        fit(run, sigterm_in(2), callbacks=callbacks, logger=logger, log_every_n_steps=STEPS)
    assert "marker" in (tmp_path / "lightning_logs/version_0/metrics.csv").read_text()


@pytest.mark.parametrize(
    "options", [{"max_epochs": 1}, {"callbacks": [lambda: EarlyStopping("val", 100, 1)]}]
)
def test_signal_in_the_last_step_is_a_finished_run(run, options):
    last = fit(run / "undisturbed", **options)[2].global_step
    assert fit(run / "stopped", sigterm_in(last), **options)[2].global_step == last


class StopAt(Counts):
    """Also makes the final model from its state, as weight averaging does."""

    def __init__(self, at):
        super().__init__()
        self.at = at

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == self.at:
            self.tierkeep_finished = trainer.should_stop = True

    def on_train_end(self, trainer, pl_module):
        pl_module.net[0].bias.data += self.validations


def impatient(n):
    return [lambda: EarlyStopping("val", min_delta=100, patience=n)]


#: The options of a job that ends later for a greater `n`.
ENDINGS = {
    "epochs": lambda n: {"max_epochs": n, "callbacks": [lambda: StopAt(0)]},
    "patience": lambda n: {"max_epochs": 9, "callbacks": impatient(n), "max_time": {"days": 1}},
    "within an epoch": lambda n: {"val_check_interval": 1, "callbacks": impatient(n)},
    "callback": lambda n: {
        "callbacks": [lambda: StopAt(n)],
        "max_epochs": n,
        "keeps": {"every": 9},
    },
    "threshold": lambda n: {
        "callbacks": [lambda: EarlyStopping("val", stopping_threshold=100 * (2 - n))]
    },
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("ending", ENDINGS)
def test_finished_job_trains_again_only_with_a_higher_limit(run, capsys, ending):
    first, again, longer = (fit(run / "same", **ENDINGS[ending](n))[2] for n in (1, 1, 3))
    assert not again.model.seen
    notice = "no step is left" if ending == "epochs" else "has stopped early"
    assert capsys.readouterr().err.count(notice) == 1
    assert fingerprint(again.model) == fingerprint(first.model)
    undisturbed = fit(run / "other", **ENDINGS[ending](3))[2]
    assert longer.global_step == undisturbed.global_step > first.global_step


def test_paused_job_continues_until_it_stops_early(run, caplog):
    def pause(trainer, _):
        trainer.should_stop = True

    callbacks = [lambda: LambdaCallback(on_train_epoch_end=pause), *impatient(2)]
    options = {"max_epochs": 9, "keeps": {"every": 100}}
    starts = [fit(run / "paused", callbacks=callbacks, **options)[2] for _ in range(4)]
    assert [one.global_step / STEPS for one in starts] == [1, 2, 3, 3]
    assert caplog.text.count("tierkeep_finished") == 2
    undisturbed = fit(run / "other", callbacks=impatient(2), **options)[2]
    assert fingerprint(starts[-1].model) == fingerprint(undisturbed.model)


@pytest.mark.parametrize("repeats", [None, False, True])
def test_finished_job_calls_its_last_hooks_unless_their_owner_declines(run, tmp_path, repeats):
    class Reports(test_lightning.Net):
        def on_train_start(self):
            (tmp_path / "steps").write_text("")

        def on_train_end(self):
            (tmp_path / "steps").write_text(str(len(self.seen)))

    if repeats is not None:
        Reports.tierkeep_repeat_hooks = repeats
    for _ in range(2):
        fit(run, net=Reports, max_steps=2)
    assert (tmp_path / "steps").read_text() == ("2" if repeats is False else "0")


def test_repeated_hook_sets_its_values_and_keeps_its_snapshots_and_teacher(run, tmp_path):
    class Distils(test_lightning.Net):
        def __init__(self, **options):
            super().__init__(**options)
            self.teacher = torch.nn.Parameter(torch.zeros(()), requires_grad=False)

        def on_train_epoch_start(self):
            self.teacher.fill_(self.global_step)
            torch.save({"global_step": self.global_step}, tmp_path / f"{self.current_epoch}.pt")
            self.trainer.save_checkpoint(tmp_path / f"{self.current_epoch}.ckpt")
            self.temperature = self.current_epoch

    fit(run, (STEPS + 1, test_lightning.died), net=Distils, max_epochs=2)
    model = fit(run, net=Distils, max_epochs=2)[2].model
    assert (model.temperature, model.teacher) == (1, STEPS)
    for name in ("1.pt", "1.ckpt"):
        assert torch.load(tmp_path / name, weights_only=False)["global_step"] == STEPS


def test_repeated_hook_draws_the_same_numbers_and_reports_a_file_that_it_opens(run, caplog):
    class Draws(test_lightning.Net):
        def on_train_epoch_start(self):
            self.drawn = (torch.rand(1).item(), random.random(), np.random.rand())
            with open(f"{run}.pt", "wb") as file:
                torch.save(self.drawn, file)

    expected = fit(run / "undisturbed", net=Draws, max_epochs=2)[2].model
    for stop in [(STEPS + 1, test_lightning.died), (STEPS + 2, test_lightning.died), None]:
        model = fit(run / "resumed", stop, net=Draws, max_epochs=2)[2].model
        assert model.drawn == expected.drawn
    assert fingerprint(model) == fingerprint(expected)
    assert caplog.text.count(f"has written {run}.pt") == 2


def test_error_in_a_repeated_hook_is_logged_and_ends_no_job(run, caplog):
    class NeedsLastEpoch(test_lightning.Net):
        def on_train_epoch_start(self):
            if self.global_step == STEPS + 1:
                raise IndexError

    fit(run, (STEPS + 1, test_lightning.died), net=NeedsLastEpoch)
    assert fit(run, net=NeedsLastEpoch)[1] == STEPS + 1
    assert caplog.text.count("NeedsLastEpoch.on_train_epoch_start raised IndexError") == 1


@pytest.mark.sample(1)
@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP])
def test_lightning_requeues_its_job_which_resumes_exactly(
    run, tmp_path, monkeypatch, caplog, number
):
    expected = fit(run / "undisturbed", max_epochs=1)[2]
    commands = []

    def scontrol(command):
        commands.append(command)
        signal.raise_signal(signal.SIGTERM)
        return 0

    class Signalled(Counts):
        """The signal arrives during one of our saves."""

        is_due = False

        def on_train_batch_end(self, trainer, *_):
            self.is_due = trainer.global_step == 2

        def state_dict(self):
            if self.is_due:
                self.is_due = False
                signal.raise_signal(number)
            return super().state_dict()

    def job():
        trains = fit(
            run / "requeued", callbacks=[Signalled], keeps={"every": 2},
            plugins=[SLURMEnvironment(requeue_signal=number)], default_root_dir=tmp_path,
            max_epochs=1,
        )[2]  # fmt: skip
        return len(trains.model.seen), fingerprint(trains.model)

    monkeypatch.setattr("lightning.pytorch.trainer.connectors.signal_connector.call", scontrol)
    for name, value in {"JOB_ID": 41, "NTASKS": 1, "PROCID": 0, "LOCALID": 0, "NODEID": 0}.items():
        monkeypatch.setenv(f"SLURM_{name}", str(value))
    before = signal.signal(number, signal.SIG_DFL)  # `nohup` ignores one of them.
    try:
        with pytest.raises(SystemExit, match="143"):
            job()
        assert commands == [["scontrol", "requeue", "41"]]
        _stop.forget()
        assert job() == (1, fingerprint(expected.model))
    finally:
        signal.signal(number, before)
    assert "is ignored" not in caplog.text


@pytest.mark.parametrize("stop", [None, (2, test_lightning.died)])
def test_fit_leaves_no_patch_behind(run, stop):
    handlers = list(map(signal.getsignal, (signal.SIGTERM, signal.SIGUSR1)))
    trains = fit(run, stop, callbacks=impatient(9), max_epochs=1)[2]
    assert list(map(signal.getsignal, (signal.SIGTERM, signal.SIGUSR1))) == handlers
    assert len(trains.callbacks) == 3
    loop = trains.fit_loop
    for owner in (loop, loop.epoch_loop, trains.strategy, *trains.callbacks):
        assert not [name for name in vars(owner) if callable(getattr(type(owner), name, None))]
