"""Where tests put their RAM tiers. `tierkeep::testing::folders` has the same rule for Rust."""

import shutil
import tempfile

#: Tests that run at the same time need this much together. A container has 64 MB by default.
IS_LARGE = shutil.disk_usage("/dev/shm").total >= 1 << 30

#: Mapped files of any file system behave as shared memory does.
RAM_PARENT = "/dev/shm" if IS_LARGE else tempfile.gettempdir()
