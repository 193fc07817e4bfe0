"""Where tests put their RAM tiers. `tierkeep::testing::folders` has the same rules for Rust."""

import contextlib
import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator

#: Tests that run at the same time need this much together. A container has 64 MB by default.
IS_LARGE = shutil.disk_usage("/dev/shm").total >= 1 << 30

#: Mapped files behave as shared memory does, except that they get no huge pages and are not pinned.
RAM_PARENT = "/dev/shm" if IS_LARGE else tempfile.gettempdir()


@contextlib.contextmanager
def reserved() -> Iterator[str]:
    """Lets a test use 32 MiB of /dev/shm itself. If that is small, such tests take turns."""
    folder = os.open("/dev/shm", os.O_RDONLY)
    try:
        if not IS_LARGE:
            fcntl.flock(folder, fcntl.LOCK_EX)
        yield "/dev/shm"
    finally:
        fcntl.flock(folder, fcntl.LOCK_UN)  # A forked child may still have the descriptor.
        os.close(folder)
