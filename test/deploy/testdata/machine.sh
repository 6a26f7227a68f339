#!/usr/bin/env bash
# machine.sh DIR RELEASE COMMANDS runs COMMANDS in a throw-away copy of this machine, in a directory with the files of
# RELEASE. DIR is an empty directory. Run it in new namespaces.
set -euo pipefail
mount -t tmpfs tmpfs "$1"
mkdir "$1"/{changes,work,root}
root=$1/root
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/changes,workdir=$1/work" "$root"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
mount -t tmpfs -o mode=755 tmpfs "$root/run"

# pip must reach its index as it does outside.
cp --remove-destination /etc/{hosts,resolv.conf} "$root/etc"
mapfile -t pip < <(env | grep -iE '^(pip_|https?_proxy|no_proxy|ssl_cert)')

# The machine may have Concordat already.
rm -rf "$root"/{etc,var/lib,var/lib/private,usr/local/bin}/concordat
mkdir -p "$root"/run/{systemd/system,release}
cp "$2"/*.{deb,whl} "$2"/checksums.txt "$root/run/release"
cp "$(dirname "$0")/systemctl" "$root/usr/bin/systemctl"
exec env -i "${pip[@]}" HOME=/run/release PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin chroot "$root" bash -euxo pipefail -c "cd; $3"
