#!/usr/bin/env bash
# Builds a small Linux guest for tests of running VMs: Debian's kernel, and an initramfs with busybox and
# qemu-guest-agent. It installs nothing on the machine, and needs Debian 12 on amd64 with current apt lists,
# whose sources supply the packages.
#
# usage: linux-guest.sh build DIR          write DIR/vmlinuz and DIR/initrd
#        linux-guest.sh xml DIR NAME LOG DISK...   print a definition for `sdm vm start`; the console is appended to LOG
#        linux-guest.sh check IMAGE N      check a raw copy of a disk (its journal is replayed); N is the last ACK
#
# Make each disk with mkfs.ext4. The guest mounts vda as /mnt/vda, and so on, and writes file 1, 2, 3... to each disk
# in turn. It keeps the newest 300 files. Only after every 25th does it flush, and then it prints "ACK N". The files
# between two flushes reach the device unflushed. The kernel option writer=0 leaves the guest idle. With fill=MIB,
# it instead writes that much to all empty disks at once, as fast as it can, between the lines "FILLING" and "FILLED".
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin

build() {
  local out kernel version module file
  mkdir -p "$1"; out=$(realpath "$1")
  work=$(mktemp -d); trap 'rm -rf "$work"' EXIT; cd "$work"
  kernel=$(apt-cache depends linux-image-cloud-amd64 | awk '$1 == "Depends:" { print $2; exit }')
  apt-get -qq -o APT::Sandbox::User=root download "$kernel" busybox-static qemu-guest-agent \
    libc6 libglib2.0-0 libpcre2-8-0 libnuma1 libudev1 liburing2
  for file in *.deb; do dpkg-deb -x "$file" debs; done
  version=$(ls debs/lib/modules)
  cp "debs/boot/vmlinuz-$version" "$out/vmlinuz"

  mkdir -p root/{bin,sbin,lib,lib64,modules,proc,sys,dev,mnt,tmp,etc,var/run}
  cp debs/bin/busybox debs/usr/sbin/qemu-ga root/bin/
  cp -L debs/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2 root/lib64/
  for file in libc.so.6 libm.so.6 libg{lib,module}-2.0.so.0 libpcre2-8.so.0 libnuma.so.1 libudev.so.1 liburing.so.2; do
    cp -L "$(find debs -name "$file" -print -quit)" root/lib/
  done
  # In the order of their dependencies. A module that the kernel has built in has no file.
  for module in virtio_ring virtio virtio_pci_{legacy,modern}_dev virtio_pci virtio_{blk,console} button evdev; do
    file=$(find debs/lib/modules -name "$module.ko" -print -quit)
    if [ -n "$file" ]; then cp "$file" root/modules/; echo "$module"; fi
  done >root/modules/order

  cat >root/init <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs dev /dev
ln -s /proc/mounts /etc/mtab
for module in $(cat /modules/order); do insmod /modules/$module.ko; done
if [ -n "$fill" ]; then
  echo FILLING
  for disk in /dev/vd*; do (dd if=/dev/zero of=$disk bs=2M count=$((fill / 2)) oflag=direct status=none || echo "ERROR $disk") & done
  wait; echo FILLED; exec sleep 1d
fi
for disk in /dev/vd?; do mkdir /mnt/${disk#/dev/}; mount -t ext4 -o commit=600 $disk /mnt/${disk#/dev/} || rmdir /mnt/${disk#/dev/}; done
echo 20 | tee /proc/sys/vm/dirty_expire_centisecs >/proc/sys/vm/dirty_writeback_centisecs
# The power button and the agent both shut the guest down.
printf '#!/bin/sh\nkill $(cat /tmp/writer); sleep 1; umount /mnt/*; poweroff -f\n' >/sbin/shutdown; chmod +x /sbin/shutdown
mkdir -p /etc/acpi/PWRF; ln -s /sbin/shutdown /etc/acpi/PWRF/00000080; acpid -l /tmp/acpid.log
# A test can replace the agent's freeze hook, for example with one that is slow or fails.
printf '#!/bin/sh\n' >/etc/fsfreeze-hook; chmod +x /etc/fsfreeze-hook
(until [ -e /dev/vport?p1 ]; do sleep 1; done; exec qemu-ga -p /dev/vport?p1 -t /tmp -F/etc/fsfreeze-hook) &
write() {
  # After a crash the newest files may be incomplete, so they are written again, without truncation.
  n=$(ls /mnt/vda | grep '^[0-9]' | sort -n | tail -1); n=$((n > 25 ? (n - 1) / 25 * 25 : 0))
  while n=$((n + 1)); do
    data=$(printf %07d $n); data="$data$data$data$data"
    for _ in 1 2 3 4 5 6 7 8 9 10; do data=$data$data; done
    for dir in /mnt/*; do echo -n $data 1<>$dir/$n || { echo "ERROR $dir/$n"; return; }; done
    if [ $((n % 25)) = 0 ]; then
      sync -f /mnt/* || { echo "ERROR sync"; return; }
      echo "ACK $n"
      [ $n -le 300 ] || for dir in /mnt/*; do (cd $dir; rm -f $(seq $((n > 350 ? n - 349 : 1)) $((n - 300)))); done
    fi
    usleep 80000
  done
}
echo READY /mnt/*
[ "${writer:-1}" = 0 ] || { write & echo $! >/tmp/writer; }
while :; do sleep 3600; done
END
  chmod +x root/init
  (cd root && find . | bin/busybox cpio -o -H newc 2>/dev/null) >"$out/initrd"
}

xml() {
  local dir name=$2 log=$3 disk letters=({a..z} a{a..z}) index=0
  dir=$(realpath "$1")
  cat <<END
<domain type='qemu'>
  <name>$name</name><memory unit='MiB'>192</memory><features><acpi/></features>
  <os><type arch='x86_64'>hvm</type><kernel>$dir/vmlinuz</kernel><initrd>$dir/initrd</initrd>
    <cmdline>console=ttyS0 quiet mitigations=off cryptomgr.notests no_timer_check</cmdline></os>
  <devices>
    <serial type='file'><source path='$log' append='on'/></serial>
    <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <controller type='usb' model='none'/><memballoon model='none'/>
END
  for disk in "${@:4}"; do echo "    <disk><source sdm='$disk'/><target dev='vd${letters[index++]}' bus='virtio'/></disk>"; done
  printf '  </devices>\n</domain>\n'
}

check() {
  local image=$1 last=$2
  work=$(mktemp -d); trap 'rm -rf "$work"' EXIT
  e2fsck -p -E journal_only "$image" >/dev/null
  e2fsck -fn "$image" >"$work/fsck" 2>&1 || { cat "$work/fsck"; exit 1; }
  debugfs -R "rdump / $work" "$image" 2>/dev/null
  python3 - "$work" "$last" <<'END'
import pathlib, sys
root, last = pathlib.Path(sys.argv[1]), int(sys.argv[2])
wanted = range(max(1, last - 199), last + 1)
lost = [n for n in wanted if not (root / str(n)).exists() or (root / str(n)).read_bytes() != b"%07d" % n * 4096]
sys.exit(f"acknowledged files are lost or wrong: {lost}" if lost else 0)
END
}

case ${1:-} in
build | xml | check) "$@" ;;
*) sed -n '6,8s/^# //p' "$0" >&2; exit 2 ;;
esac
