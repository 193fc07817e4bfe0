"""Puts tierkeep's writer and reader in place of torch's, also for `dcp.save(checkpoint_id=...)`."""

import pytest
import torch.distributed.checkpoint as dcp
import torch_on_cpus
from torch.distributed.checkpoint import _storage_utils, format_utils

from tierkeep._job import storage
from tierkeep.torch import StorageReader, StorageWriter

torch_on_cpus.PRELOADED.append(__name__)
for module in (dcp, _storage_utils, format_utils):
    vars(module).update(FileSystemWriter=StorageWriter, FileSystemReader=StorageReader)


@pytest.fixture(autouse=True)
def runs_closed():
    yield
    storage.close_all()
    storage._seen.clear()
