#!/bin/sh
# Boots systemd as PID 1 on a temporary copy of FILES, in its own namespaces and control group. FILES is a directory with Debian
# in it, or / for this machine's files. It shares this machine's network, so that the test's brokers and servers can be reached.
#
#   box.sh enter NAME DIR FILES                needs root; ends when this process is killed
#   box.sh clean NAME                          removes the control group afterwards
#
# This machine is not changed: all mounts are in a namespace that ends with the box, file changes go to memory, and units that
# load modules, set kernel parameters or look for devices are not started.
set -eu

groups() { awk '$3 == "cgroup2" { print $2; exit }' /proc/mounts; }

case $1 in
enter)
    group=$(groups)/$2
    mkdir "$group"
    echo $$ > "$group/cgroup.procs"
    exec unshare --mount --pid --fork --kill-child --uts --ipc --cgroup sh "$0" inside "$3" "$4"
    ;;
clean)
    find "$(groups)/$2" -depth -type d -exec rmdir {} + 2>/dev/null || true
    exit 0
    ;;
esac

box=$2 root=$2/root
mount --make-rprivate /
mount -t tmpfs -o mode=755 tmpfs "$box"
mkdir "$box/upper" "$box/work" "$root"
mount -t overlay overlay -o "lowerdir=$3,upperdir=$box/upper,workdir=$box/work" "$root"
mount -t proc proc "$root/proc"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
mount -t tmpfs -o mode=1777 tmpfs "$root/tmp"
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
for device in null zero full random urandom tty; do
    touch "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
done
mkdir "$root/dev/pts" "$root/dev/shm"
mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
mount -t tmpfs -o mode=1777 tmpfs "$root/dev/shm"

for folder in "$root/etc/systemd/system" "$root/lib/systemd/system" "$root/usr/lib/systemd/system"; do
    [ -d "$folder" ] || continue
    find "$folder" -maxdepth 1 -type d -name '*.wants' -exec rm -rf {} +
done
cat > "$root/etc/systemd/system/box.target" <<UNIT
[Unit]
DefaultDependencies=no
Requires=systemd-journald.socket systemd-journald-dev-log.socket
UNIT
for unit in systemd-sysctl systemd-modules-load systemd-udevd systemd-remount-fs systemd-random-seed systemd-binfmt; do
    ln -sf /dev/null "$root/etc/systemd/system/$unit.service"
done
# Otherwise, each installation rebuilds the index of all man pages.
rm -f "$root/var/lib/man-db/auto-update"
# Container images come with a policy that keeps packages from restarting services. A normal machine has none.
rm -f "$root/usr/sbin/policy-rc.d"
: > "$root/etc/fstab"
# Like on a normal machine. systemd needs it to pass credentials.
mount --make-rshared "$root"
exec chroot "$root" env -i container=box PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --system --unit=box.target
