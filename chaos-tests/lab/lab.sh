#!/usr/bin/env bash
# Prepares and boots the lab's guests: small Linux systems under QEMU's software emulation, with the kernel's NFS
# and iSCSI clients and servers, a watchdog and sanlock. `chaos-tests lab` calls this script. It installs nothing on the
# machine, and needs Debian 12 on amd64 and root.
set -euo pipefail

usage() {
  cat >&2 <<'END'
usage: lab.sh prepare               download and unpack QEMU and the guests' packages into $LAB_DIR, if needed
       lab.sh setup DIR             create the networks in this network namespace, and the initramfs in DIR
       lab.sh boot DIR GUEST        run a guest in the foreground, with its disk and console log in DIR
       lab.sh run GUEST COMMAND...  run a shell command in a guest

  guest    members      storage      control       in a guest
  a        10.77.0.1    10.77.1.1    10.77.2.1     /data     its own disk, kept across boots
  b        10.77.0.2    10.77.1.2    10.77.2.2     /share    DIR/share
  server   10.77.0.3    10.77.1.3    10.77.2.3     /opt/sdm  DIR/programs, read-only
  (host)   10.77.0.254  10.77.1.254  10.77.2.254   /usr      this machine's; changes last until the next boot
END
  exit 2
}

SOURCES=$(dirname "$(realpath "$0")")
# shellcheck source-path=SCRIPTDIR
source "$SOURCES/unpack.sh"
GUESTS=(a b server)
NETWORKS=(0 1 2)
AGENT_PORT=24000
# Debian 12's qemu-system-x86 conflicts with the qemu-utils of the backports, so it must never be installed.
QEMU_PACKAGES=(qemu-system-x86 qemu-system-common qemu-system-data seabios)
GUEST_PACKAGES=(busybox-static kmod libtirpc-common lvm2 netbase nfs-common nfs-kernel-server open-iscsi rpcbind sanlock)
BOOT_MODULES=(virtio_pci 9pnet_virtio 9p overlay)
# With erms and fsrm the guest copies memory with "rep movsb", which QEMU emulates byte by byte.
CPU=max,-erms,-fsrm,-la57,-smap,-smep,-pku

die() { echo "lab.sh: $*" >&2; exit 1; }

number_of() {
  local index
  for index in "${!GUESTS[@]}"; do
    if [ "${GUESTS[index]}" = "$1" ]; then echo $((index + 1)); return; fi
  done
  die "there is no guest '$1'; the guests are: ${GUESTS[*]}"
}

prepare() {
  local guest=$LAB_DIR/guest stamp kernel version offset
  mkdir -p "$LAB_DIR"
  exec 9>"$LAB_DIR/lock" && flock 9
  # What must be unpacked depends on what this machine has installed.
  stamp=$(cat "$0" "$SOURCES/unpack.sh" /var/lib/dpkg/status | cksum)
  if [ "$(cat "$LAB_DIR/prepared" 2>/dev/null)" = "$stamp" ]; then return; fi
  echo "lab.sh: unpacking QEMU and the guests' packages into $LAB_DIR" >&2
  rm -f "$LAB_DIR/prepared"
  apt-get update -qq
  kernel=$(apt-cache depends linux-image-amd64 | awk '$1 == "Depends:" && $2 ~ /^linux-image/ { print $2 }')
  unpack "$LAB_DIR/qemu" "${QEMU_PACKAGES[@]}"
  unpack "$guest" "$kernel" "${GUEST_PACKAGES[@]}"
  version=$(ls "$guest/lib/modules")
  # Decompressing the kernel here saves the emulated processor that work at every boot.
  offset=$(LC_ALL=C grep -aboP '\xfd7zXZ\x00' "$guest/boot/vmlinuz-$version" | LC_ALL=C sed -n '1s/:.*//p')
  xz -dc --single-stream < <(tail -c "+$((offset + 1))" "$guest/boot/vmlinuz-$version") >"$LAB_DIR/vmlinux"
  (exec -a depmod "$guest/bin/kmod" -b "$guest" "$version")
  echo "$stamp" >"$LAB_DIR/prepared"
}

make_initramfs() {
  local guest=$LAB_DIR/guest root=$1/initramfs file
  mkdir -p "$root"/{lab,etc,usr,proc,sys,dev,run,root,data,share,mnt,opt/sdm,var/lib/nfs,var/log}
  mkdir -m 1777 "$root/tmp"
  for file in bin sbin lib lib64; do ln -s "usr/$file" "$root/$file"; done
  ln -s /run "$root/var/run"
  install "$SOURCES/guest/init" "$root/"
  install "$guest/bin/busybox" "$SOURCES"/guest/{agent,iscsi,nfsd} "$root/lab/"
  (exec -a modprobe "$guest/bin/kmod" -d "$guest" -S "$(ls "$guest/lib/modules")" --show-depends -a "${BOOT_MODULES[@]}") |
    awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r file; do
    cp "$file" "$root/lab/" && echo "/lab/${file##*/}" >>"$root/lab/modules"
  done
  cp -a "$guest/etc/." /etc/alternatives "$root/etc/"
  ln -s /proc/mounts "$root/etc/mtab"
  # The users and groups of an oVirt host.
  printf '%s:x:%s::/:/bin/bash\n' root 0:0 vdsm 36:36 statd 101:65534 _rpc 102:65534 qemu 107:107 sanlock 179:179 \
    nobody 65534:65534 >"$root/etc/passwd"
  printf '%s\n' root:x:0: disk:x:6:sanlock kvm:x:36:qemu,sanlock qemu:x:107: sanlock:x:179:vdsm nogroup:x:65534: \
    >"$root/etc/group"
  printf '%s\n' '127.0.0.1 localhost' '10.77.1.1 a' '10.77.1.2 b' '10.77.1.3 server' >"$root/etc/hosts"
  (cd "$root" && find . | "$guest/bin/busybox" cpio -o -H newc 2>/dev/null) >"$1/initramfs.cpio"
  rm -r "$root"
}

# Each network is a bridge, with one tap device per guest: a0 is a's link to the members, a1 its link to the storage.
make_networks() {
  local net guest
  [ "$(ip -o link show up | grep -vc LOOPBACK)" = 0 ] || die "setup needs an empty network namespace; use unshare --net"
  ip link set lo up
  for net in "${NETWORKS[@]}"; do
    ip link add "net$net" up type bridge
    ip address add "10.77.$net.254/24" dev "net$net"
    for guest in "${GUESTS[@]}"; do
      ip tuntap add "$guest$net" mode tap
      ip link set "$guest$net" master "net$net" up
    done
  done
}

boot() {
  local dir=$1 guest=$2 qemu=$LAB_DIR/qemu/usr number net links=()
  number=$(number_of "$guest")
  for net in "${NETWORKS[@]}"; do
    links+=(-netdev "tap,id=n$net,ifname=$guest$net,script=no,downscript=no"
      -device "virtio-net-pci,netdev=n$net,romfile=,mac=52:54:00:77:0$net:0$number")
  done
  [ -e "$dir/$guest.img" ] || mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 "$dir/$guest.img" 8G >/dev/null
  export LD_LIBRARY_PATH=$qemu/lib/x86_64-linux-gnu QEMU_MODULE_DIR=$qemu/lib/x86_64-linux-gnu/qemu
  # cache=unsafe loses nothing when QEMU is killed. With -no-reboot, a reset by the watchdog ends QEMU.
  exec "$qemu/bin/qemu-system-x86_64" -L "$qemu/share/qemu" -L "$qemu/share/seabios" \
    -accel tcg -cpu "$CPU" -smp 1 -m 768 -nodefaults -display none -no-reboot \
    -chardev "file,id=console,path=$dir/$guest.console,append=on" -serial chardev:console \
    -kernel "$LAB_DIR/vmlinux" -initrd "$dir/initramfs.cpio" \
    -append "console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests no_timer_check \
lab_name=$guest lab_number=$number lab_port=$AGENT_PORT" \
    -virtfs "local,mount_tag=host,path=/usr,security_model=none,readonly=on,multidevs=remap" \
    -virtfs "local,mount_tag=guest,path=$LAB_DIR/guest/usr,security_model=none,readonly=on" \
    -virtfs "local,mount_tag=programs,path=$dir/programs,security_model=none,readonly=on" \
    -virtfs "local,mount_tag=share,path=$dir/share,security_model=none" \
    -drive "if=virtio,format=raw,cache=unsafe,discard=unmap,file=$dir/$guest.img" \
    -device virtio-rng-pci "${links[@]}"
}

# For people in `chaos-tests lab --shell`. The harness talks to the agent directly.
run() {
  local number output
  number=$(number_of "$1")
  shift
  exec 3<>"/dev/tcp/10.77.2.$number/$AGENT_PORT"
  printf '%s\0' "$*" >&3
  output=$(sed '/@lab-exit@/q' <&3)
  printf %s "${output%@lab-exit@*}"
  exit "${output##*@}"
}

PATH=$PATH:/usr/sbin:/sbin
[ "${1:-}" = run ] || [ -n "${LAB_DIR:-}" ] || usage
case ${1:-}:$# in
prepare:1) prepare ;;
setup:2) make_networks; mkdir -p "$2"/{share,programs}; make_initramfs "$2" ;;
boot:3) boot "$2" "$3" ;;
run:[12]) usage ;;
run:*) run "${@:2}" ;;
*) usage ;;
esac
