"""Which checkpoint the flags of a Megatron job ask for. `test_attach_megatron` runs such jobs."""

import itertools

from tierkeep._attached.megatron.choice import Asked, Flags, asked, source

ALL = [
    Flags(*values)
    for values in itertools.product(
        (None, "/base", "/out"), (None, "/out"), (None, 10), (False, True), (False, True)
    )
]


def test_same_command_never_starts_over_from_its_first_weights():
    for flags in ALL:
        later = flags._replace(can_load=flags.load is not None)
        assert asked(later, source(flags)) is not Asked.OTHER, flags


def test_other_first_weights_replace_the_run_only_if_they_exist():
    first = Flags("/base", "/out", None, finetune=True, can_load=True)
    for changed in (first._replace(load="/other"), first._replace(ckpt_step=10)):
        assert asked(changed, source(first)) is Asked.OTHER
        assert asked(changed._replace(can_load=False), source(first)) is Asked.NEWEST


def test_job_that_turns_to_its_own_folder_continues():
    first = Flags("/base", "/out", None, finetune=True, can_load=True)
    own = first._replace(load="/out", finetune=False)
    assert asked(own, source(first)) is Asked.NEWEST
    assert asked(own._replace(ckpt_step=10), source(first)) is Asked.STEP
