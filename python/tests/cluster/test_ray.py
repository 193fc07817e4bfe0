"""Ray Train, in namespaces that have only loopback: `make test-tools`."""

import os
import subprocess
from pathlib import Path

import pytest
from repository import LABS, ROOT

pytestmark = pytest.mark.long

ISOLATED = [
    "unshare", "-n", "-u", "-m", "-p", "-f", "--kill-child", "--mount-proc", "sh", "-c",
    "ip link set lo up && hostname localhost && mount -t tmpfs tmpfs /dev/shm && "
    'mount --bind nsswitch.conf /etc/nsswitch.conf && "$@"', "sh",
]  # fmt: skip
VARIABLES = {
    "OMP_NUM_THREADS": "1",
    "TIERKEEP_RAM_DIR": "/dev/shm/ram",
    "AWS_EC2_METADATA_DISABLED": "true",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_worker_niceness": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    "RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S": "200",
}


def test_restarted_worker_resumes_with_the_same_agent(tmp_path: Path) -> None:
    (tmp_path / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
    env = VARIABLES | {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    job = [ROOT / "build/tools/ray/bin/python", LABS / "tools/ray_job.py"]
    done = subprocess.run([*ISOLATED, *job], cwd=tmp_path, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "result").read_text() == "[36.0]"
    assert int((tmp_path / "agent-0").read_text()) == int((tmp_path / "agent-4").read_text())
    log = (tmp_path / "log").read_text()
    assert "relative is in a temporary folder of Ray" in log and "run is in a temp" not in log
    assert "get_preemption_info" in log
