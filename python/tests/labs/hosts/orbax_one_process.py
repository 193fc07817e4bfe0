"""Lets Orbax's tests for several processes run in one, with eight devices."""

import sys
import tempfile
import types

import jax
import ports
from absl import flags
from absl.testing import absltest

jax.distributed.initialize(f"127.0.0.1:{ports.reserve()}", num_processes=1, process_id=0)
flags.FLAGS.mark_as_parsed()


class MultiProcessTest(absltest.TestCase):
    def multiprocess_create_tempdir(self, name=None):
        return tempfile.mkdtemp(prefix=name)


# Orbax's wheel lacks this module.
module = types.ModuleType("orbax.checkpoint._src.testing.multiprocess_test")
module.MultiProcessTest = MultiProcessTest
sys.modules[module.__name__] = module
