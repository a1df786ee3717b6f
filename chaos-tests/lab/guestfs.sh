#!/usr/bin/env bash
# Installs Debian's libguestfs into DIR, and writes DIR/bin/guestfish, which runs it there. The package needs a kernel
# and its own QEMU, which would replace those of the machine. It needs root.
set -euo pipefail

# shellcheck source-path=SCRIPTDIR
source "$(dirname "$(realpath "$0")")/unpack.sh"
directory=$(realpath -m "${1:?usage: guestfs.sh DIR}")
root="$directory/root"
[ ! -x "$directory/bin/guestfish" ] || exit 0

mirror=$(debian_mirror)
rm -rf "$root"
mkdir -p "$directory/bin"
debootstrap --variant=minbase bookworm "$root" "$mirror" >"$directory/install.log"
cp -a /etc/apt/apt.conf.d/. "$root/etc/apt/apt.conf.d/"
printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
chmod +x "$root/usr/sbin/policy-rc.d"
# libguestfs builds its own initial RAM disk.
INITRD=No DEBIAN_FRONTEND=noninteractive chroot "$root" \
  apt-get install -y -qq --no-install-recommends guestfish linux-image-amd64 >>"$directory/install.log"

cat >"$directory/bin/guestfish" <<END
#!/bin/sh
# Some virtual machines offer KVM, but hang in it.
export LIBGUESTFS_BACKEND_SETTINGS=force_tcg
exec unshare --mount sh -c 'for path in /dev /proc /sys /tmp; do mount --rbind \$path "\$0\$path"; done; exec chroot "\$0" guestfish "\$@"' '$root' "\$@"
END
chmod +x "$directory/bin/guestfish"
