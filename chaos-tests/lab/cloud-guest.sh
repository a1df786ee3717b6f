#!/usr/bin/env bash
# Creates a VM with Debian's cloud-init in one command, on two hosts of libvirt.sh. It logs in at the address that sdm
# prints, and checks that a hot-plugged disk keeps its name through a restart and a migration. A restored copy with
# another MAC address must get its network too.
# Everything runs in a network namespace that has no link to the outside. Needs root, ssh, jq, syslinux, mtools and fdisk.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin
[ $# = 2 ] || { echo "usage: cloud-guest.sh DIR SDM_BINARY, where DIR is from stock-host.sh build" >&2; exit 2; }
[ -n "${CLOUD_GUEST_ISOLATED:-}" ] || CLOUD_GUEST_ISOLATED=1 exec unshare --net "$0" "$@"

LIBVIRT=$(dirname "$(realpath "$0")")/libvirt.sh
image=$(realpath "$1")
binary=$(realpath "$2")
work=$image/cloud
export SDM_CONFIG=none SDM_ENDPOINTS=127.0.0.1:7400

fail() { echo "FAILED: $1; see $work" >&2; exit 1; }
on() { "$LIBVIRT" run "$work/hosts/$1" "${@:2}"; }
sdm() { echo "[$SECONDS s] \$ sdm $*" >&2; on kvm1 sdm "$@"; }

# Arguments: what is awaited, and the command that succeeds then.
await() {
  local deadline=$((SECONDS + 1200))
  until "${@:2}" >/dev/null 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting until $1"
    sleep 5
  done
}

in_guest() {
  local address
  address=$(on kvm1 sdm vm show "${vm:-web}" -o json | jq -er '.addresses[0]') || return
  ssh -F none -i "$work/key" -o IdentitiesOnly=yes -o BatchMode=yes -o LogLevel=error -o ConnectTimeout=60 \
    -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null "debian@$address" "$@"
}

expect() {
  local output
  output=$(in_guest "$1") || fail "'$1' failed in the guest: $output"
  [[ $output =~ $2 ]] || fail "'$1' printed '$output', which does not match '$2'"
  echo "[$SECONDS s] $1: ${BASH_REMATCH[0]}"
}

# Gives the stock host's file system a boot loader. Its services would only delay the boot.
build_image() {
  local masks kernel
  masks=$(printf ' systemd.mask=%s' share.mount getty.target \
    {array,pcsd-ruby,ldconfig,apparmor,libvirtd,libvirt-guests,sanlock,wdmd,multipathd,iscsid,open-iscsi}.service)
  kernel=$(debugfs -R 'ls /boot' "$image/base.img" 2>/dev/null | grep -o 'vmlinuz-[^ ]*' | sort --version-sort | sed -n 1p)
  debugfs -R "dump /boot/$kernel vmlinuz" "$image/base.img" 2>/dev/null
  printf '%s\n' 'DEFAULT linux' 'LABEL linux' 'LINUX vmlinuz' 'INITRD initrd' \
    "APPEND root=/dev/vda2 rw console=ttyS0 quiet mitigations=off cryptomgr.notests no_timer_check$masks" >syslinux.cfg
  truncate -s 63M boot.img
  mformat -i boot.img -H 2048 ::
  mcopy -i boot.img vmlinuz "$image/initrd" syslinux.cfg ::
  syslinux --install boot.img
  dd if=boot.img of=debian.img bs=1M seek=1 conv=sparse status=none
  dd if="$image/base.img" of=debian.img bs=1M seek=64 conv=sparse status=none
  printf '%s\n' 'start=1MiB, size=63MiB, type=6, bootable' 'start=64MiB, type=83' | sfdisk --quiet debian.img
  dd if=/usr/lib/SYSLINUX/mbr.bin of=debian.img conv=notrunc status=none
}

# Arguments: the host, its worker's port, and the content of its libvirt network `default`.
start_host() {
  "$LIBVIRT" host "$work/hosts/$1" --sdm "$binary" --networks &
  "$LIBVIRT" wait "$work/hosts/$1"
  echo "<network><name>default</name>$3</network>" >"$1.xml"
  on "$1" virsh -q net-create "$1.xml"
  on "$1" sdm worker --name "$1" --listen "127.0.0.1:$2" --data-dir "$1" --coordinators "$SDM_ENDPOINTS" --vms 2>"$1.log" &
  ln -s "/proc/$(<"$work/hosts/$1/pid")/root/run/libvirt/libvirt-sock" "$1.sock"
}

# The hosts share one bridge, on which the first one serves DHCP.
start_cluster() {
  local dhcp="<dhcp><range start='10.79.0.2' end='10.79.0.99'/></dhcp>"
  ip link set lo up
  trap '"$LIBVIRT" stop "$work/hosts/kvm2"; "$LIBVIRT" stop "$work/hosts/kvm1"; rm -rf "$work"/{storage,debian.img}' EXIT
  start_host kvm1 7501 "<forward mode='open'/><bridge name='virbr0' stp='off'/><dns enable='no'/><ip address='10.79.0.1' prefix='24'>$dhcp</ip>"
  start_host kvm2 7502 "<forward mode='bridge'/><bridge name='virbr0'/>"
  on kvm1 sdm coordinator --name member --listen "$SDM_ENDPOINTS" --data-dir member --bootstrap 2>member.log &
  disown -a
  sdm status --wait >/dev/null
  sdm worker list --wait 2
  sdm domain create local --path "$work/storage/vms" --local
}

create_vm() {
  ssh-keygen -q -t ed25519 -N '' -C 'test: "key" #1' -f key
  cat >user-data <<'END'
#cloud-config
ssh_genkeytypes: [ed25519]
write_files: [{path: /etc/greeting, content: "grüß dich"}]
runcmd: [hostname >/etc/first-boot]
END
  sdm vm create web --image debian.img --disk-size 8G --hostname shop-1 --ssh-key key.pub --user-data user-data --start
  await "the guest accepts the key" in_guest true
  sdm vm show web
  expect "timeout 600 cloud-init status --wait --long" 'status: done.*DataSourceNoCloud .seed=/dev/vdb'
  expect "cat /sys/block/vdb/serial" '^sdm-cloud-init$'
  expect "cat /sys/block/vda/size" "^$((8 << 21))\$"
  expect "/lib64/ld-linux-x86-64.so.2 --help" 'x86-64-v2 .supported'
  expect "cat .ssh/authorized_keys" 'test: "key" #1$'
  expect "cat /etc/greeting" '^grüß dich$'
  expect "cat /etc/first-boot" '^shop-1$'
}

has_rebooted() {
  local id
  id=$(in_guest cat /proc/sys/kernel/random/boot_id) && [ "$id" != "$1" ]
}

keep_disk_name() {
  local boot_id
  sdm disk create data --size 16M
  sdm vm attach web data --persistent
  await "the guest has the disk" in_guest test -b /dev/vdc
  in_guest 'echo mine | sudo dd of=/dev/vdc conv=fsync status=none'
  sdm vm stop web
  sdm vm start web
  await "the guest has started again" in_guest true
  expect "sudo head -c 4 /dev/vdc" '^mine$'
  sdm vm migrate web --to kvm2 --uri "qemu+unix:///system?socket=$work/%n.sock" -- \
    --migrateuri tcp://127.0.0.1 --listen-address 127.0.0.1
  expect "sudo head -c 4 /dev/vdc" '^mine$'
  boot_id=$(in_guest cat /proc/sys/kernel/random/boot_id)
  sdm vm reboot web
  await "the guest has rebooted on the second host" has_rebooted "$boot_id"
  expect "sudo head -c 4 /dev/vdc" '^mine$'
}

# The copy has the original's instance id, so cloud-init does not take its start for a first boot.
change_mac_address() {
  local vm=web mac=52:54:00:12:34:56 instance
  instance=$(in_guest cat /var/lib/cloud/data/instance-id)
  sdm vm stop web
  sdm domain create backups --path "$work/storage/backups" --local
  sdm vm backup web --to backups
  sdm vm restore web --as copy
  sdm vm set copy --network "default,mac=$mac"
  sdm vm start copy
  vm=copy
  await "the copy has a network" in_guest true
  expect "cat /var/lib/cloud/data/instance-id" "^$instance\$"
  expect "ip link" "$mac"
  sdm vm stop copy --force
}

rm -rf --one-file-system "$work"
mkdir -p "$work"/storage/{vms,backups}
cd "$work"
build_image
start_cluster
create_vm
keep_disk_name
change_mac_address
echo "-- passed after $SECONDS s"
