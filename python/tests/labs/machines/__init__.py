"""Emulated machines with their own kernels, which run the tierkeep that is installed here.

`make machine-tools` builds their image. Their only network is a bridge in a new namespace.
"""

from __future__ import annotations

import compileall
import contextlib
import importlib.metadata
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import threading
from collections.abc import Sequence
from pathlib import Path

from polling import until
from repository import ROOT

import tierkeep

BUILT = ROOT / "build/machines"
#: The last byte of each guest's addresses.
NUMBERS = {"server": 1, "a": 2, "b": 3}
USER = 1000
WAIT_SECONDS = 600

_USR = BUILT / "host/usr"
_LIBRARIES = "lib/x86_64-linux-gnu"
_QEMU = (
    f"env LD_LIBRARY_PATH={_USR}/{_LIBRARIES}:{_USR.parent}/{_LIBRARIES}:{_USR}/lib "
    f"QEMU_MODULE_DIR={_USR}/{_LIBRARIES}/qemu {_USR}/bin/qemu-system-x86_64"
)


def host(command: str) -> None:
    subprocess.run(shlex.split(command), check=True, stdout=subprocess.DEVNULL)


class Lab(contextlib.ExitStack):
    """The guests' network, and the disk that they have at /lab. Its end stops all guests."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        assert (BUILT / "initrd.img").exists(), "run `make machine-tools` first"
        self.folder, self.network = folder, f"tierkeep-machines-{os.getpid()}"
        self.callback(shutil.rmtree, folder)
        self._pack()
        host(f"ip netns add {self.network}")
        self.callback(host, f"ip netns delete {self.network}")
        host(f"ip -n {self.network} link add hub up type bridge")

    def _pack(self) -> None:
        files = shutil.copytree(Path(__file__).with_name("guest"), self.folder / "files")
        for package in ("tierkeep", "_tierkeep_launcher"):
            shutil.copytree(Path(tierkeep.__file__).parents[1] / package, files / package)
        compileall.compile_dir(files, ddir="/lab", quiet=2)
        (entry,) = importlib.metadata.entry_points(group="console_scripts", name="tierkeep")
        command = files / "bin/tierkeep"
        command.parent.mkdir()
        command.write_text(
            "#!/usr/bin/python3\nimport sys\nsys.path.insert(0, '/lab')\n"
            f"from {entry.module} import {entry.attr} as main\nsys.exit(main())\n"
        )
        command.chmod(0o755)
        host(f"mke2fs -q -t ext4 -O ^has_journal -d {files} {self.folder}/lab.img 1G")


class Job:
    """A command in a guest. It has ended when all its children have closed its output."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.code: int | str | None = None

    @property
    def text(self) -> str:
        return "\n".join(self.lines)

    def matches(self, pattern: str) -> list[str]:
        return re.findall(pattern, self.text, re.MULTILINE)

    def wait(self, pattern: str | None = None) -> Job:
        """Waits until the output has `pattern`, or the command ends."""
        until(
            lambda: self.code is not None or (pattern and self.matches(pattern)),
            lambda: f"a command with this output:\n{self.text}",
            WAIT_SECONDS,
        )
        return self

    def expect(self, pattern: str | None = None) -> Job:
        """The output must get `pattern`. Without one, the command must succeed."""
        self.wait(pattern)
        assert self.matches(pattern) if pattern else self.code == 0, f"{self.code}:\n{self.text}"
        return self


class Guest:
    """`disks` are the sizes of /dev/vdc and following. A power cut loses only the page cache."""

    def __init__(
        self, lab: Lab, name: str, disks: Sequence[str] = (), *, has_systemd: bool = False
    ) -> None:
        self._lab, self._name, self._has_systemd = lab, name, has_systemd
        self._console = lab.folder / f"{name}.log"
        self._images = [f"{lab.folder}/{name}-{i}.qcow2" for i in range(1 + len(disks))]
        host(f"qemu-img create -f qcow2 -F raw -b {BUILT}/root.img {self._images[0]}")
        for image, size in zip(self._images[1:], disks, strict=True):
            host(f"qemu-img create -f qcow2 {image} {size}")
        host(f"ip -n {lab.network} tuntap add tap-{name} mode tap")
        host(f"ip -n {lab.network} link set tap-{name} master hub up")
        self.power_on()
        lab.callback(self.power_cut)

    def power_on(self) -> None:
        name, number = self._name, NUMBERS[self._name]
        self._port, theirs = socket.socketpair()
        drives = [f"file={image},format=qcow2,cache=unsafe" for image in self._images]
        drives.insert(1, f"file={self._lab.folder}/lab.img,format=raw,readonly=on")
        command = f"""ip netns exec {self._lab.network} setpriv --pdeathsig KILL {_QEMU}
            -L {_USR}/share/qemu -L {_USR}/share/seabios
            -nodefaults -display none -no-reboot -accel tcg,tb-size=128 -cpu Nehalem -m 640
            -kernel {BUILT}/vmlinuz -initrd {BUILT}/initrd.img -serial file:{self._console}
            -append 'console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests
                init_on_alloc=0 no_timer_check nokaslr norandmaps
                name={name} address=10.77.0.{number} with_systemd={self._has_systemd:d}'
            -netdev tap,id=net,ifname=tap-{name},script=no,downscript=no
            -device virtio-net-pci,netdev=net,romfile=,mac=52:54:00:00:00:0{number}
            -chardev socket,id=port,fd={theirs.fileno()}
            -device virtio-serial -device virtserialport,chardev=port
            {" ".join(f"-drive if=virtio,{drive}" for drive in drives)}"""
        with theirs:
            words = shlex.split(" ".join(command.split()))
            self._qemu = subprocess.Popen(words, pass_fds=[theirs.fileno()])
        self._jobs = [Job()]  # The first is the boot.
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with self._port, self._port.makefile() as lines:
            for number, value in (json.loads(line) for line in lines if line.endswith("\n")):
                if isinstance(value, str):
                    self._jobs[number].lines.append(value)
                else:
                    self._jobs[number].code = value
        if self._console.exists():
            self._jobs[0].lines += self._console.read_text().splitlines()
        for job in self._jobs:
            job.code = "power cut" if job.code is None else job.code

    def power_cut(self) -> None:
        self._qemu.kill()
        self._qemu.wait()
        self._reader.join()

    def cable(self, *, is_plugged: bool) -> None:
        master = "master hub" if is_plugged else "nomaster"
        host(f"ip -n {self._lab.network} link set tap-{self._name} {master}")

    def start(
        self, command: str, uid: int = USER, cgroup: str | None = None, *, is_python: bool = False
    ) -> Job:
        self._jobs[0].expect()
        self._jobs.append(Job())
        request = [len(self._jobs) - 1, command, is_python, uid, cgroup]
        self._port.sendall(json.dumps(request).encode() + b"\n")
        return self._jobs[-1]

    def root(self, command: str) -> str:
        return self.start(f"set -e\n{command}", uid=0).expect().text

    def script(self, line: str, env: str = "", cgroup: str | None = None) -> Job:
        """Runs a Python file. NumPy and tierkeep are imported already, outside `cgroup`."""
        variables = dict(word.split("=", 1) for word in env.split())
        code = (
            f"import os, sys; os.environ.update({variables}); sys.argv = {shlex.split(line)}\n"
            "exec(open(sys.argv[0]).read())"
        )
        return self.start(code, cgroup=cgroup, is_python=True)

    def train(self, arguments: str, env: str = "", cgroup: str | None = None) -> Job:
        return self.script(f"/lab/train.py {arguments}", env, cgroup)

    def cgroup(self, name: str, mib: int) -> str:
        """Creates a group whose parent `name` has the limit."""
        self.root(f"""mkdir -p /sys/fs/cgroup/{name}/task; cd /sys/fs/cgroup/{name}
            echo {mib}M >memory.max; echo +memory >cgroup.subtree_control""")
        return f"{name}/task"

    def export(self) -> None:
        """Serves /dev/vdc with the kernel's NFS server."""
        self.root(f"""mkfs.ext4 -q -E root_owner={USER}:{USER} /dev/vdc; mount /dev/vdc /data
            modprobe nfsd; mount -t nfsd nfsd /proc/fs/nfsd
            mount -t rpc_pipefs pipes /var/lib/nfs/rpc_pipefs
            rm -f /etc/nfs.conf; mkdir /run/rpcbind; rpcbind; nfsdcld; rpc.statd
            exportfs -i -o rw,sync,root_squash,no_subtree_check 10.77.0.0/24:/data; rpc.mountd
            rpc.nfsd --grace-time 10 8""")

    def mount(self, version: str, at: str) -> None:
        self.root(f"""[ -d /run/rpcbind ] || {{ mkdir /run/rpcbind; rpcbind; rpc.statd; }}
            mountpoint -q {at} || mount -m -t nfs -o vers={version} server:/data {at}""")
