"""Unusual jobs with torchtitan's manager, in one process. Needs build/tools/torchtitan."""

import os
import subprocess
import textwrap

import processes
import pytest
from comparison.managers.starts import SERVERS
from repository import ROOT

import tierkeep

pytestmark = pytest.mark.long

#: Each step adds 1 to the weight. The manager saves every second step.
SCRIPT = """
import sys, torch, tierkeep
from comparison.managers.torchtitan_script import EXAMPLE
run, folder = sys.argv[1:]
Manager = EXAMPLE["CheckpointManager"]
store = torch.distributed.HashStore()
torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)

def train(last, weight=0, is_last=False, states={}, **config):
    tierkeep.attach(run, every=1)
    model = torch.nn.Linear(1, 1)
    model.weight.data.fill_(weight)
    progress = EXAMPLE["Progress"]()
    *_, manager = EXAMPLE["components"](model, progress, **{"folder": folder, **config})
    manager.states.update(states)
    if last == 0:
        manager.save(0, last_step=True)
    else:
        manager.load()
        print(f"step {progress.step}, weight {model.weight.item():.0f}")
    while progress.step < last:
        progress.step += 1
        model.weight.data += 1
        manager.save(progress.step, last_step=is_last and progress.step == last)
    manager.close()
"""


@pytest.fixture
def start(run, tmp_path):
    def started(source, error=None):
        """Returns what the job has resumed."""
        script = SCRIPT + textwrap.dedent(source)
        job = SERVERS["torchtitan"].python(script, run, tmp_path / "titan", GLOO_SOCKET_IFNAME="lo")
        code, output, errors = processes.ended(job)
        assert code == (1 if error else 0) and (error or "") in errors, errors
        return output.strip()

    return started


def test_manager_that_only_loads_leaves_the_run_alone(start, run):
    start("train(3)")
    assert start("train(5, load_only=True)") == "step 2, weight 2"
    assert start("train(3)") == "step 3, weight 3"


def test_stream_of_torchtitan_resumes_without_a_setting(start):
    source = """
    import datasets
    from torchtitan.components.data.sources import _HuggingFaceCursorIterator as Cursor
    data = datasets.Dataset.from_dict({"n": list(range(9))}).to_iterable_dataset(3).shuffle(0)
    rows = Cursor(data, repeat=True, shuffle=True)

    class Loader:
        def state_dict(self):
            return {"dp_rank_0": rows.get_state()}
        def load_state_dict(self, state):
            rows.set_state(state["dp_rank_0"])

    if not tierkeep.latest_step(run):
        [next(rows) for _ in range(11)]
    train(1, states={"stream": Loader()})
    print(rows.get_state()["epoch"])
    """
    start(source)
    assert start(source) == "step 1, weight 1\n1"


def test_other_object_resumes_only_with_allow_pickle(start):
    source = "import fractions; train(1, states={'own': {'part': fractions.Fraction(1, 3)}})"
    start(source)
    start(source, error='add "fractions:Fraction" to allow_pickle')
    allow = "import os; os.environ['TIERKEEP_ALLOW_PICKLE'] = 'fractions:Fraction'"
    assert start(f"{allow}; {source}") == "step 1, weight 1"


def test_job_with_the_adapter_keeps_its_own_run(start, run, tmp_path):
    source = "import tierkeep.fsspec; train(3, folder=f'tierkeep://{folder}')"
    start(source)
    assert start(source) == "step 2, weight 2"
    assert tierkeep.latest_step(tmp_path / "titan") == 2
    assert tierkeep.latest_step(run) is None


def test_seed_checkpoint_stays_native_and_supplies_the_first_weights(start, run, tmp_path):
    start("train(0, weight=50)")
    assert os.listdir(tmp_path / "titan") == ["step-0"]
    assert tierkeep.latest_step(run) is None
    assert start("train(1)") == "step 0, weight 50"
    assert start("train(1)") == "step 1, weight 51"


@pytest.mark.parametrize("step", [0, 2, 3])
def test_rollback_moves_later_native_steps_aside_once(start, tmp_path, step):
    start("import os; os.environ['TIERKEEP_KEEP_EVERY'] = '3'; train(7)")
    source = (
        f"from tierkeep._job import launcher; launcher.rollback_to = lambda: '{step}'; train(5)"
    )
    assert start(source) == f"step {step}, weight {step}"
    assert start(source) == "step 5, weight 5"
    assert sorted(os.listdir(tmp_path / "titan")) == ["abandoned", "step-2", "step-4"]
    assert (tmp_path / "titan/abandoned/step-6/.metadata").exists()


def test_finished_job_that_has_exported_only_its_model_trains_no_more(start):
    source = "train(3, is_last=True, last_save_model_only=True)"
    start(source)
    assert start(source) == "step 3, weight 3"


@pytest.mark.parametrize(
    "change",
    [
        "Manager.__base__.save = lambda self, step: None",
        "Manager.__base__.load = lambda self, step=-1: False",
        "del Manager.__base__._find_load_step",
        "del Manager.__base__._create_checkpoint_id",
    ],
)
def test_changed_manager_is_refused_before_training(start, run, change):
    start("train(1)")
    assert not start(f"{change}\ntrain(3)", error="cannot attach to this release of torchtitan")
    assert tierkeep.latest_step(run) == 1


def test_manager_that_lives_until_the_interpreter_ends_prints_no_traceback(run, tmp_path):
    """Its `__del__` closes it once more, after Python has emptied the modules."""
    script = f"{SCRIPT}    return manager\nmanager = train(1)"
    command = [ROOT / "build/tools/torchtitan/bin/python", "-c", script, run, tmp_path / "titan"]
    variables = os.environ | SERVERS["torchtitan"].variables | {"GLOO_SOCKET_IFNAME": "lo"}
    job = subprocess.run(command, env=variables, capture_output=True, text=True, check=True)
    assert "Traceback" not in job.stderr


def test_new_rate_applies_and_fails_a_finished_job(start):
    def job(last, lr):
        return f"""
        from torchtitan.components.optim import AdamW
        create, build = AdamW.Config, EXAMPLE["components"]
        AdamW.Config = lambda **given: create(**given | {{"lr": {lr}}})
        built = []
        EXAMPLE["components"] = lambda *a, **k: built.extend(build(*a, **k)) or built
        train({last}, is_last=True)
        print(f"{{float(built[0].optimizers[0].param_groups[0]['lr']):.3f}}")
        """

    assert start(job(2, 0.3)).endswith("0.100")  # The first of three steps of the warm-up.
    start(job(2, 0.3))
    start(job(2, 0.6), error="No step is left to train")
    assert start(job(3, 0.6)) == "step 2, weight 2\n0.200"
