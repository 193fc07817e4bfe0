"""Orbax's own tests of its new `Checkpointer`, which its wheel has, with tierkeep's context.

A test that makes a context of its own gets tierkeep's handler added to that one.
"""

import contextvars
from unittest import mock

import orbax.checkpoint.experimental.v1 as ocp
from absl import flags
from orbax.checkpoint.experimental.v1._src.context.context import _CONTEXT
from orbax.checkpoint.experimental.v1._src.training import checkpointer_test_base

import tierkeep.orbax

flags.FLAGS.mark_as_parsed()


def with_our_handler(own):
    registry = tierkeep.orbax.context().checkpointables.registry
    ours = registry.get_all_entries()
    for kind, name in own.checkpointables.registry.get_all_entries():
        if (kind, name) not in ours and name != "state":
            registry.add(kind, checkpointable_name=name)
    context = ocp.Context(own)
    context.checkpointables.registry = registry
    return context


class Checkpointer(checkpointer_test_base.CheckpointerTestBase.Test):
    def run(self, result=None):
        # Orbax's context of one test would stay active in the next.
        return contextvars.Context().run(super().run, result)

    def setUp(self):
        super().setUp()
        self.addCleanup(tierkeep.orbax.close_all)
        self.enter_context(mock.patch.object(checkpointer_test_base, "Checkpointer", self.make))

    def make(self, directory, *, context=None, **options):
        active = _CONTEXT.get(None)
        context = with_our_handler(context or active or ocp.Context())
        if active is not None:
            self.enter_context(context)  # An active context counts before the Checkpointer's.
        return ocp.training.Checkpointer(directory, context=context, **options)
