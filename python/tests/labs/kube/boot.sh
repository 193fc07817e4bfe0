#!/bin/bash
# The first process of a node. It builds the node's root, enters it, and runs containerd and the kubelet.
set -euo pipefail
[ $$ = 1 ] || { echo "error: only cluster.py starts this, in new namespaces" >&2; exit 1; }
if [ -n "$CGROUPS" ]; then
    while read -r dir; do echo $$ >"$dir/cgroup.procs"; done <<<"$CGROUPS"
    CGROUPS='' exec unshare --cgroup "$0"
fi
hostname "$(basename "$ROOT")"

# A root of its own, so that a hostPath never names a directory of the machine. Of the machine it sees /usr,
# the tools and what is shared, all read-only.
mount --bind "$ROOT" "$ROOT"
cd "$ROOT"
mkdir -p usr opt/kube proc sys dev run tmp var/lib var/log .old
for dir in bin sbin lib lib64; do ln -sfn "usr/$dir" "$dir"; done
ln -sfn ../run var/run
mount --bind -o ro /usr usr
mount --bind -o ro "$KUBE_TOOLS" opt/kube
while read -r dir; do
    mkdir -p "opt/host$dir"
    mount --bind -o ro "$dir" "opt/host$dir"
done <<<"$SHARED"
mount -t tmpfs -o mode=755,size=2g tmpfs run

mount -t tmpfs -o mode=755 tmpfs dev
for device in null zero full random urandom tty; do cp -a "/dev/$device" dev/; done
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
mount -t tmpfs -o size=2g tmpfs dev/shm
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
ln -s null dev/kmsg  # The kubelet must open it; the machine's log is not its business.

# The kernel's settings are read-only here, but for those of this network namespace.
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
# The kubelet sets these six unless it finds them so, and ends if it cannot. It gets plain files in their place.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp run/sysctl.XXXXXX)
    echo "${setting#*=}" >"$file"
    mount --bind -o ro "$file" "proc/sys/${setting%=*}"
done
mount -t sysfs -o ro sysfs sys

# In its cgroup namespace the node's own cgroup is the root of each hierarchy: it sees no other.
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    # With the machine's options, which are global. Only a cgroup without processes can delegate controllers.
    mount -t cgroup2 -o "$(findmnt --noheadings --first-only --output FS-OPTIONS /sys/fs/cgroup)" cgroup2 sys/fs/cgroup
    mkdir sys/fs/cgroup/init
    echo $$ >sys/fs/cgroup/init/cgroup.procs
    for controller in $(<sys/fs/cgroup/cgroup.controllers); do
        echo "+$controller" >sys/fs/cgroup/cgroup.subtree_control
    done
else
    mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
    while IFS=: read -r _ controllers _; do
        case $controllers in '' | name=*) continue ;; esac
        mkdir "sys/fs/cgroup/$controllers"
        mount -t cgroup -o "$controllers" cgroup "sys/fs/cgroup/$controllers"
        for alias in ${controllers//,/ }; do
            [ "$alias" = "$controllers" ] || ln -s "$controllers" "sys/fs/cgroup/$alias"
        done
    done </proc/self/cgroup
fi

pivot_root . .old
cd /
umount --lazy /.old
mount --make-rshared /
export PATH=/opt/kube/bin:/usr/sbin:/usr/bin

until [ -n "$(ip route show default)" ]; do sleep 0.1; done
# Like systemd, start each again when it ends.
while :; do containerd --config /etc/containerd.toml || true; sleep 1; done >>/var/log/containerd.log 2>&1 &
until [ -S /run/containerd/containerd.sock ] && ctr version >/dev/null; do sleep 0.2; done
if [ -e /images.tar ]; then
    ctr --namespace k8s.io images import /images.tar
    rm /images.tar
fi
touch /run/booted
while :; do
    kubelet --config /etc/kubelet.yaml --kubeconfig /etc/kubelet.conf --node-ip "$ADDRESS" || true
    sleep 3
done >>/var/log/kubelet.log 2>&1 &
wait
