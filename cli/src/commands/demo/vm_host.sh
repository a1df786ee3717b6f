#!/bin/sh
# The first process of the namespaces of `sdm demo --vm`. It starts a private libvirtd with sdm's hook, and runs the
# demo. Its end also ends libvirtd and QEMU. Arguments: the sdm program, and the demo's command line.
set -eu
[ $$ = 1 ] || { echo "this script must be the first process of new namespaces" >&2; exit 1; }

for directory in /run /etc/libvirt /var/lib/libvirt /var/log/libvirt /var/cache/libvirt; do
  mkdir -p "$directory"
  mount -t tmpfs -o mode=755 tmpfs "$directory"
done
mkdir -p /etc/libvirt/drivers /etc/libvirt/hooks/qemu.d
# libvirtd's AppArmor profile lets a hook run programs in this directory, but not in a home directory or /usr/local.
touch /etc/libvirt/hooks/sdm-program
mount --bind "$1" /etc/libvirt/hooks/sdm-program
printf '%s\n' '#!/bin/sh' 'exec /etc/libvirt/hooks/sdm-program hook "$@"' >/etc/libvirt/hooks/qemu.d/sdm
chmod +x /etc/libvirt/hooks/qemu.d/sdm
printf '%s\n' 'auth_unix_rw="none"' 'unix_sock_rw_perms="0700"' >/etc/libvirt/libvirtd.conf
printf '%s\n' 'user="root"' 'group="root"' dynamic_ownership=0 remember_owner=0 'security_driver="none"' \
  'cgroup_controllers=[]' 'namespaces=[]' 'stdio_handler="file"' >/etc/libvirt/qemu.conf
# With only this driver, libvirtd leaves the machine's network alone.
for driver in /usr/lib*/libvirt/connection-driver/*_qemu.so /usr/lib/*/libvirt/connection-driver/*_qemu.so; do
  [ ! -e "$driver" ] || ln -sf "$driver" /etc/libvirt/drivers/
done
LIBVIRT_DRIVER_DIR=/etc/libvirt/drivers libvirtd --daemon

# The shell stays, because the first process must collect the processes that have exited.
trap : INT
"$@" --isolated || exit
