"""The trainers that `make test-hosts` tests: their versions, their tests, and what is left out."""

from collections.abc import Mapping
from typing import NamedTuple

from sources import Git, Sdist


class Host(NamedTuple):
    package: str
    #: The newest first.
    versions: tuple[str, ...]
    #: Where its tests come from. None: from python/tests.
    source: Git | Sdist | None
    #: Files, folders or ids of tests there.
    tests: tuple[str, ...]
    #: The modules beside this one that put tierkeep in place.
    plugins: tuple[str, ...] = ()
    #: Those that make the tests run on the CPUs of one machine, with tierkeep and without.
    set_up: tuple[str, ...] = ()
    needs: tuple[str, ...] = ()
    #: For pip and for the tests.
    variables: Mapping[str, str] = {}
    #: Maps reasons to the tests that must fail for them.
    left_out: Mapping[str, tuple[str, ...]] = {}


def below(folder, names):
    return tuple(f"{folder}/{name}" for name in names.split())


LIGHTNING = Host(
    "lightning",
    ("2.6.6", "2.6.5"),
    Git("Lightning-AI/pytorch-lightning", ("tests/tests_pytorch",)),
    (),
    needs=("pandas", "scikit-learn", "tensorboard", "cloudpickle", "omegaconf", "jsonargparse"),
)

TORCH = Host(
    "torch",
    ("2.16.0", "2.15.0"),
    Git("pytorch/pytorch", ("test/distributed/checkpoint",)),
    below(
        "test/distributed/checkpoint",
        """test_file_system_checkpoint_cpu.py test_dtensor_checkpoint.py test_dtensor_resharding.py
        test_hsdp_checkpoint.py test_tp_checkpoint.py test_fsdp_model_state.py
        test_fsdp_optim_state.py test_save_load_api.py e2e/test_e2e_save_and_load.py""",
    ),
    plugins=("torch_plugin",),
    set_up=("torch_on_cpus",),
    needs=("expecttest", "zstandard"),
    left_out={
        "it transforms torch's files, and tierkeep writes none": (
            "*Rot13::*",
            "*ZStandard::*",
            "*_extensions1",
            "*_extensions2",
        ),
        "a path without a number is a run, and each save is a new step": ("test_overwrite",),
    },
)

HOSTS = {
    "lightning-io": LIGHTNING._replace(
        tests=below(
            "tests/tests_pytorch",
            """checkpointing/test_model_checkpoint.py checkpointing/test_trainer_checkpoint.py
            checkpointing/test_checkpoint_callback_frequency.py checkpointing/test_torch_saving.py
            callbacks/test_model_checkpoint_additional_cases.py models/test_restore.py
            callbacks/test_model_checkpoint_edge_cases.py
            callbacks/test_model_checkpoint_manual_opt.py
            callbacks/test_model_checkpoint_step_interval_val_metric.py
            trainer/connectors/test_checkpoint_connector.py""",
        ),
        plugins=("lightning_io_plugin",),
        left_out={
            "it counts the calls of torch.save": ("test_default_checkpoint_freq", "test_top_k"),
            "CheckpointIO takes storage_options once, not at each save": (
                "test_trainer_save_checkpoint_storage_options",
            ),
        },
    ),
    "lightning-callback": LIGHTNING._replace(
        tests=below(
            "tests/tests_pytorch",
            """loops tuner trainer/optimization callbacks/test_callbacks.py callbacks/test_timer.py
            callbacks/test_early_stopping.py callbacks/test_finetuning_callback.py
            callbacks/test_gradient_accumulation_scheduler.py callbacks/test_lr_monitor.py
            callbacks/test_stochastic_weight_avg.py callbacks/test_weight_averaging.py""",
        ),
        plugins=("lightning_callback_plugin",),
        left_out={
            "its on_save_checkpoint expects only the saves of ModelCheckpoint": (
                "test_lr_scheduler_state_updated_before_saving[None-True]",
                "test_lr_scheduler_state_updated_before_saving[2-*]",
                "test_plateau_scheduler_lr_step_interval_updated_after_saving",
            )
        },
    ),
    "orbax-manager": Host(
        "orbax-checkpoint",
        ("0.12.13", "0.12.12"),
        Git("google/orbax", ("checkpoint/orbax/checkpoint/checkpoint_manager_test.py",)),
        ("checkpoint/orbax/checkpoint/checkpoint_manager_test.py",),
        plugins=("orbax_manager_plugin",),
        set_up=("orbax_one_process",),
        left_out={
            "it counts the entries of Orbax's directory, and the run is one": (
                "test_metadata_finalize_preemption_*checkpointer",
            ),
            "it wants the name of Orbax's handler, or its classes for metadata": (
                "test_save_step_metadata",
                "test_default_item_metadata_with_new_checkpoint_manager",
            ),
            "it registers the classes of arguments that the plugin replaces": (
                "test_multi_item_mode_with_handler_registry",
            ),
            "it wants the words of Orbax's error": ("test_partial_restore_with_placeholder",),
        },
    ),
    "orbax-v1": Host(
        "orbax-checkpoint",
        ("0.12.13", "0.12.12"),
        None,
        ("labs/hosts/orbax_cases.py",),
        left_out={
            "it waits for files of TensorStore": ("test_save_async",),
            "it loads outside tierkeep's context": ("test_custom_checkpointables",),
        },
    ),
    "deepspeed": Host(
        "deepspeed",
        ("0.20.3", "0.19.5"),
        Git(
            "deepspeedai/DeepSpeed",
            ("tests/conftest.py", "tests/unit/*.py", "tests/unit/checkpoint"),
        ),
        below(
            "tests/unit/checkpoint",
            """test_zero_optimizer.py test_other_optimizer.py test_lr_scheduler.py test_pipeline.py
            test_latest_checkpoint.py test_moe_checkpoint.py test_shared_weights.py""",
        ),
        plugins=("deepspeed_plugin",),
        set_up=("deepspeed_on_cpus",),
        needs=("pytest<8.4",),
        left_out={
            "it reads DeepSpeed's files with torch.load, which needs `export` first": (
                "test_save_exclude_frozen_weights",
                "test_save_exclude_custom_frozen_weights",
                "test_checkpoint_shared_weights",
            )
        },
    ),
    "accelerate": Host(
        "accelerate",
        ("1.16.0", "1.15.0"),
        Sdist("tests"),
        ("tests/test_state_checkpointing.py",),
        plugins=("accelerate_plugin",),
        needs=("parameterized",),
    ),
    "transformers": Host(
        "transformers",
        ("5.27.1", "5.26.0"),
        Git("huggingface/transformers", ("tests/__init__.py", "tests/trainer")),
        # The other classes push to the Hub, or test what a Trainer exports.
        tuple(
            f"tests/trainer/test_trainer_checkpointing.py::Trainer{name}Test"
            for name in ("ResumeTraining", "InterruptedTraining", "BestModel", "CheckpointRotation")
        ),
        variables={"HF_HUB_OFFLINE": "1"},
        plugins=("transformers_plugin",),
        needs=("parameterized",),
    ),
    "torch-2-ranks": TORCH._replace(variables={"HOSTS_RANKS": "2"}),
    "torch-4-ranks": TORCH._replace(variables={"HOSTS_RANKS": "4"}),
    "torchtitan": Host("torchtitan", ("0.4.0", "0.3.0"), None, ("labs/hosts/torchtitan_cases.py",)),
    "habits": Host(
        "lightning", ("2.6.6",), None, ("labs/hosts/habits_cases.py",), needs=LIGHTNING.needs
    ),
    "megatron": Host(
        "megatron-core", ("0.16.1", "0.15.3"), None, ("labs/hosts/megatron_cases.py",)
    ),
}
