#!/bin/bash
# Makes the guests' kernel and root image in the given folder, from Debian 12's packages.
# Packages are only unpacked there: nothing is installed on the host. Needs root, for chroot.
set -euo pipefail
mkdir -p "${1:?usage: build.sh FOLDER PYTHON}"
python=$2
cd "$1"
lab=$PWD
rm -rf debs root host initrd root.img initrd.img

download() { # NAME, then arguments of apt-get
    mkdir -p "debs/$1/partial"
    apt-get -y -qq --download-only --no-install-recommends -o Debug::NoLocking=1 \
        -o "Dir::Cache::archives=$lab/debs/$1" "${@:2}"
}
unpack() { # NAME FOLDER
    for deb in "debs/$1"/*.deb; do
        dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C "$2" \
            --exclude=./usr/share/{doc,man,locale,info}
    done
}

apt-get update -qq
: >empty # As the list of installed packages, it makes apt download all dependencies.
download guest -o "Dir::State::status=$lab/empty" install base-files base-passwd bash dash coreutils \
    util-linux mount sed grep findutils procps kmod iproute2 libc-bin libstdc++6 netbase busybox-static \
    python3 nfs-kernel-server nfs-common rpcbind e2fsprogs xfsprogs btrfs-progs \
    systemd systemd-sysv dbus libpam-systemd
download host install --reinstall qemu-system-x86 qemu-system-common qemu-system-data seabios
mkdir -p debs/kernel
(cd debs/kernel && apt-get -qq download "$(apt-cache depends linux-image-cloud-amd64 | awk '/Depends/ {print $2}')")

mkdir -p host initrd/{bin,dev,root} root/usr/{bin,sbin,lib,lib64} root/{lab,data,nfs,home/user}
for name in bin sbin lib lib64; do ln -s "usr/$name" "root/$name"; done
unpack host host
unpack guest root
unpack kernel root
release=$(ls root/lib/modules)
mv "root/boot/vmlinuz-$release" vmlinuz

# What the packages' own installation scripts would do, as far as the guests need it.
for name in passwd group; do cp "root/usr/share/base-passwd/$name.master" "root/etc/$name"; done
printf '%s\n' 'user:*:1000:1000::/home/user:/bin/bash' '_rpc:*:101:65534::/:/bin/false' >>root/etc/passwd
echo 'user:*:1000:' >>root/etc/group
chown 1000:1000 root/home/user
printf '%s\n' '127.0.0.1 localhost' 10.77.0.{'1 server','2 a','3 b'} >root/etc/hosts
printf '%s: files\n' passwd group hosts >root/etc/nsswitch.conf
printf '%s\n' {auth,account}' required pam_permit.so' 'session required pam_systemd.so' >root/etc/pam.d/lab-login
for name in other systemd-user; do cp root/etc/pam.d/lab-login "root/etc/pam.d/$name"; done
ln -sf /proc/mounts root/etc/mtab
: >root/etc/machine-id
mkdir -p root/var/lib/nfs/{sm,sm.bak,v4recovery,rpc_pipefs,nfsdcld}
touch root/var/lib/nfs/{etab,rmtab}
chroot root sh -c "ldconfig && depmod $release && systemd-sysusers"
# Each unit and generator costs a second or more under emulation.
rm -rf root/lib/systemd/{system-generators,system/sysinit.target.wants,system/multi-user.target.wants/getty.target}
"$python" -m pip install --quiet --no-compile --only-binary :all: --python-version 3.11 \
    --target root/usr/lib/python3/dist-packages numpy
chroot root python3 -m compileall -q -x '/tests?/|f2py|distutils' /usr/lib/python3.11 /usr/lib/python3/dist-packages/numpy
mke2fs -q -t ext4 -d root root.img 1500M

cp root/bin/busybox initrd/bin/
{
    echo '#!/bin/busybox sh'
    chroot root modprobe -S "$release" --show-depends -a virtio_{pci,blk,net,console} | awk '!seen[$2]++ {print $2}' |
        while read -r module; do
            cp "root$module" initrd/
            echo "busybox insmod /${module##*/}"
        done
    echo 'busybox mount -t devtmpfs dev /dev'
    echo 'busybox mount -t ext4 /dev/vda /root'
    echo 'busybox mount -t ext4 -o ro /dev/vdb /root/lab'
    echo 'exec busybox switch_root /root /bin/sh /lab/init.sh'
} >initrd/init
chmod +x initrd/init
(cd initrd && find . | bin/busybox cpio -o -H newc) >initrd.img
rm -rf debs root initrd
