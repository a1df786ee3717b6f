#!/usr/bin/env bash
# Runs in new mount and PID namespaces, with its own /etc, /run, /srv, /dev and /var/lib.
# Arguments: the binary, a free address, and a scratch directory.
set -euo pipefail
[ $$ = 1 ] || { echo "this script must be the first process of new namespaces" >&2; exit 1; }
mkdir -p "$3"/{etc,dev,srv} && chmod 755 "$3"/*
cp -a /etc/ld.so.cache "$3/etc" && cp -a /dev/{null,urandom,fd} "$3/dev"
mount -t tmpfs -o mode=755 none /run
mkdir -p /run/{bin,units,dev} && cp -a "$3"/dev/* /run/dev && install "$1" /run/bin/sdm
mount --bind "$3/srv" /srv && mount --bind "$3/etc" /etc && mount --bind /run/dev /dev
mount -t tmpfs -o mode=755 none /var/lib
# This machine's own watchdog, NFS client, SELinux and QEMU must not be detected.
for path in /sys/class/watchdog /sys/module /sys/fs; do [ ! -d $path ] || mount -t tmpfs none $path; done
printf '%s:x:%s::/:/bin/false\n' root 0:0 sdm 736:736 libvirt-qemu 737:737 sanlock 738:738 >/etc/passwd
printf '%s:x:%s:\n' root 0 sdm 736 libvirt-qemu 737 sanlock 738 libvirt 739 >/etc/group
mount -t tmpfs none /usr/libexec
if [ -e "/usr/bin/qemu-system-$(uname -m)" ]; then mount --bind /dev/null "/usr/bin/qemu-system-$(uname -m)"; fi
export PATH=/run/bin:$PATH

# A unit is a file of properties, in which the first line of each name counts.
install /dev/fd/0 /run/bin/systemctl <<'END'
#!/bin/bash
unit=/run/units/${*: -1}
put() { sed -i "1i $1" "$unit"; }
case $1 in
show) cat "$unit" 2>/dev/null || echo LoadState=not-found ;;
cat) cat "$unit" ;;
enable)
  put UnitFileState=enabled
  if [ "$2" = --now ] && [[ $3 != multipathd.service || -e /etc/multipath.conf ]]; then put ActiveState=active; fi
  ;;
restart)
  echo "$2" >>/run/restarts
  put ActiveState=active && put MainPID=1
  case $2 in
  libvirtd.service | virtqemud.service) touch "/run/${2%.service}.pid" ;;
  sanlock.service) mkdir -p /run/sanlock && touch /run/sanlock/sanlock.pid ;;
  sdm.service)
    if pid=$(cat /run/sdm.pid 2>/dev/null); then kill "$pid"; while [ -e "/proc/$pid/exe" ]; do sleep 0.05; done; fi
    install -d -o sdm /run/sdm
    setpriv --reuid sdm --regid sdm --init-groups sdm serve >>/run/log 2>&1 &
    echo $! >/run/sdm.pid && put MainPID=$!
    sdm status --wait=60s >/dev/null
    ;;
  esac
  ;;
esac
END
stub() { printf '#!/bin/bash\n%s\n' "$2" | install /dev/fd/0 "/run/bin/$1"; }
# shellcheck disable=SC2016 # The stubs expand them.
{
  stub sanlock 'if [ "$2" = gets ]; then cat /run/lockspaces; else cat /run/sanlock-status; fi'
  stub modprobe 'if [ "$1" = --showconfig ]; then cat /run/module-options; else touch /dev/watchdog; fi'
}
echo use_watchdog=1 >/run/sanlock-status
add_unit() { printf '%s\n' LoadState=loaded "${@:2}" >"/run/units/$1.service"; }

# Arguments: the exit code, the arguments of `sdm host`, and the texts that it must print.
expect() {
  local code=0 text
  # shellcheck disable=SC2086
  output=$(sdm host $2 2>&1) || code=$?
  printf '$ sdm host %s\n%s\n' "$2" "$output"
  [ "$code" = "$1" ]
  for text in "${@:3}"; do [[ $output == *"$text"* ]] || { echo "missing: $text"; return 1; }; done
}
trap 'echo "failed in line $LINENO"; tail /run/log' ERR

expect 5 prepare "sdm init"
sdm init --advertise "$2" >/dev/null
# As if the package, which creates the user, was installed after `sdm init`.
chown -R root: /etc/sdm/tls /var/lib/sdm
expect 5 prepare "no unit sdm.service"
add_unit sdm User=sdm Group=sdm
expect 5 check "MISSING  libvirt is installed" "apt install"
add_unit libvirtd
expect 5 check "MISSING  /usr/bin/qemu-system-" "tells its version"
printf '#!/bin/sh\necho QEMU emulator version 10.0.13\n' | install /dev/fd/0 /usr/libexec/qemu-kvm
mkdir -p /etc/libvirt && echo '#lock_manager = "lockd"' | install -m 600 /dev/fd/0 /etc/libvirt/qemu.conf

before=$(find /etc -type f -exec cksum {} +)
expect 5 check "MISSING  the user sdm is in the group libvirt" "MISSING  libvirt has the hook" "hint: sdm host prepare"
expect 2 "prepare --local-domain /"
[ "$(find /etc -type f -exec cksum {} +)" = "$before" ]
[ ! -e /run/restarts ]

mkdir -p /etc/libvirt/hooks/qemu.d && echo sdm=/run/bin/sdm >/etc/libvirt/hooks/qemu.d/sdm
expect 5 check "MISSING  the hook passes libvirt's calls" "hint: remove /etc/libvirt/hooks/qemu.d/sdm"
# shellcheck disable=SC2016 # The hook expands them.
echo '"$sdm" hook "$@"' >>/etc/libvirt/hooks/qemu.d/sdm
expect 0 "prepare --local-domain /srv/new/fast/" "changed  libvirtd.service starts at boot" "changed  the user libvirt-qemu is in the group sdm" \
  "changed  /etc/sdm/sdm.toml sets worker.vms" "changed  the domain fast is in /srv/new/fast" \
  "changed  /etc/sdm/tls/worker belongs to the user sdm" "changed  /var/lib/sdm/member belongs to the user sdm"
[[ $(sdm disk create web --size 1M) == *"next: sdm vm attach VM web --persistent"* ]]
rm /run/restarts
expect 0 "prepare --local-domain /srv/new/fast" "this host is prepared"
[[ $output != *changed* && ! -e /run/restarts ]]

echo LoadState=masked >/run/units/sdm-renew.timer
expect 5 check "systemctl unmask sdm-renew.timer"
rm /run/units/sdm-renew.timer

# The NFS client is checked once its module is loaded, and only the operator changes its parameter.
[[ $output != *NFS* ]]
echo "options nfs recover_lost_locks=1" >/run/module-options
expect 5 check "MISSING  the NFS client stops a QEMU"
rm /run/module-options
parameter=/sys/module/nfs/parameters/recover_lost_locks
mkdir -p ${parameter%/*} && echo Y >$parameter
expect 5 "check --no-vms" "MISSING  the NFS client stops a QEMU"
expect 5 prepare "MISSING  the NFS client stops a QEMU" "echo N >$parameter"
[ "$(cat $parameter)" = Y ]
echo N >$parameter
expect 0 check "ok       the NFS client stops a QEMU"

# A VM that an earlier release started, and the rule that its manual advised.
vm=6f1c2a0e-8f0b-4c53-9d0e-0d6a2d0f7a11
mkdir -p /run/libvirt/qemu /etc/apparmor.d/{libvirt,local/abstractions}
echo "$(sdm disk xml web)<label>libvirt-$vm</label>" >/run/libvirt/qemu/web.xml
printf 'profile p {\n  #include <libvirt/libvirt-%s.files>\n}\n' $vm >/etc/apparmor.d/libvirt/libvirt-$vm
printf '%s\n' '/srv/iso/** r,' '/srv/new/fast/** rwk,' >/etc/apparmor.d/local/abstractions/libvirt-qemu
expect 5 prepare "changed  each VM that AppArmor confines" "hint: remove the line \`/srv/new/fast/** rwk,\`"
grep -q "include if exists \"/run/sdm/apparmor/$vm\"" /etc/apparmor.d/libvirt/libvirt-$vm
sed -i /fast/d /etc/apparmor.d/local/abstractions/libvirt-qemu

expect 5 "check --sanlock" "apt install sanlock"
add_unit wdmd && add_unit sanlock ActiveState=active
mkdir /etc/default && echo 'sanlock_opts="-w 0 -t 9"' >/etc/default/sanlock
echo "s lockspace" >/run/lockspaces
expect 5 "prepare --sanlock" "MISSING  /dev/watchdog exists" "apt install libvirt-sanlock"
touch /dev/watchdog
expect 5 "check --sanlock" "MISSING  the watchdog's driver"
rm /dev/watchdog
expect 5 "prepare --sanlock --watchdog softdog" "sanlock is in a lockspace"
[[ $(cat /run/restarts) != *sanlock* ]]
: >/run/lockspaces
echo '#require_lease_for_disks = 1' >/etc/libvirt/qemu-sanlock.conf
expect 0 "prepare --sanlock" "changed  sanlock.service runs" "changed  libvirtd.service runs"
grep -qx softdog /etc/modules-load.d/sdm-watchdog.conf
grep -qx 'sanlock_opts="-w 1 -t 9"' /etc/default/sanlock
[ "$(cat /etc/libvirt/qemu.conf)" = $'#lock_manager = "lockd"\nlock_manager = "sanlock"' ]
[ "$(stat -c %a /etc/libvirt/qemu.conf)" = 600 ]
expect 0 "check -o json" '"lock_manager"'
echo use_watchdog=0 >/run/sanlock-status
expect 5 check "MISSING  the running sanlock uses the watchdog"
echo use_watchdog=1 watchdog_fire_timeout=120 >/run/sanlock-status
expect 5 check "MISSING  the running sanlock has a watchdog_fire_timeout"
echo use_watchdog=1 >/run/sanlock-status
echo 'auto_disk_leases = 1' >>/etc/libvirt/qemu-sanlock.conf && : >/run/restarts
expect 5 prepare "set auto_disk_leases = 0"
[ ! -s /run/restarts ]
sed -i /auto_disk_leases/d /etc/libvirt/qemu-sanlock.conf

# The defaults of Enterprise Linux: modular daemons that have not started yet, and enforced SELinux.
printf 'ID="rocky"\nID_LIKE="rhel centos fedora"\n' >/etc/os-release
add_unit libvirtd && add_unit virtqemud && rm /run/restarts
for socket in virtqemud virtnetworkd; do printf '%s\n' LoadState=loaded UnitFileState=enabled >/run/units/$socket.socket; done
expect 0 prepare "changed  virtnetworkd.socket runs" "changed  virtqemud.service runs"
[ "$(cat /run/restarts)" = virtqemud.service ]
selinux=/sys/fs/selinux
mkdir -p $selinux/{booleans,class/process/perms}
echo 1 >$selinux/enforce && echo 2 >$selinux/class/process/index
for permission in sigkill:4 signull:6 signal:7; do echo ${permission#*:} >$selinux/class/process/perms/${permission%:*}; done
# A plain file stands in for the kernel. The question overwrites the spaces before the answer.
stub allow "printf '%300s%s ffffffff 0 ffffffff 1 0' '' \$1 >$selinux/access"
allow 60
stub setsebool "echo 1 1 >$selinux/booleans/\$2"
expect 5 check "MISSING  SELinux lets sanlock end the worker" "MISSING  the SELinux boolean virt_use_nfs"
mount -t tmpfs none /usr/share
expect 5 prepare "install sdm's RPM" "changed  the SELinux boolean sanlock_use_nfs" "changed  the SELinux boolean virt_use_sanlock"
install -D /dev/null /usr/share/selinux/packages/sdm.pp
stub semodule true
expect 5 prepare "MISSING  SELinux lets sanlock end the worker" "has no effect"
stub semodule "allow 68"
expect 0 prepare "changed  SELinux lets sanlock end the worker"
# The kernel answers the question about QEMU only under Debian's policy.
mkdir -p $selinux/class/lnk_file/perms && echo 9 >$selinux/class/lnk_file/index && echo 2 >$selinux/class/lnk_file/perms/read
# The rest of another question would stay in the file, before the answer.
mv $selinux/class/process $selinux/class/other && allow 68
expect 5 check "MISSING  SELinux lets libvirt and QEMU use the hook"
stub semodule "grep -q virt_domain \$4 && allow 6a"
expect 5 prepare "changed  SELinux lets libvirt and QEMU use the hook"
rm -r $selinux/class/lnk_file && mv $selinux/class/other $selinux/class/process && allow 68

# The host boots from a LUN, and on another host a domain's LUN has the same path. .ci/long prepares real LUNs.
install -d -o sdm /srv/san && truncate -s 200M /srv/san/lun && chown sdm /srv/san/lun
sdm domain create san --device /srv/san/lun --extent-size 1M --volumes 16 --no-sanlock >/dev/null
printf 'E: %s\n' SUBSYSTEM=block DEVTYPE=disk DEVNAME=/srv/san/lun ID_SERIAL=3600b007 >/run/udev-database
printf '#!/bin/sh\ncat /run/udev-database\n' | install /dev/fd/0 /run/bin/udevadm
printf '#!/bin/sh\necho /srv/san/lun disk; echo /dev/root1 part ext4\n' | install /dev/fd/0 /run/bin/lsblk
before=$(find /etc -type f -exec cksum {} +)
expect 0 prepare "this host is prepared"
[[ $output != *3600b007* ]]
expect 4 "prepare --lun 0x600B007" LUN_IN_USE /dev/root1
expect 5 "prepare --lun 3600aaaa" LUN_MISSING "this host sees 3600b007"
[ "$(find /etc -type f -exec cksum {} +)" = "$before" ]

# An earlier build prepared this LUN, without the rules against LVM's scan. The other steps for a LUN fail here.
mkdir -p /etc/udev/rules.d && echo 'ENV{ID_SERIAL}=="3600b007", OWNER="sdm"' >/etc/udev/rules.d/99-sdm.rules
printf '#!/bin/sh\nexit 1\n' | install /dev/fd/0 /run/bin/lvm
expect 5 check "MISSING  udev activates no volume group on the LUN 3600b007"
expect 5 prepare "changed  udev activates no volume group"
expect 5 check "ok       udev activates no volume group"
: >/run/udev-database
expect 5 check "99-sdm.rules and /etc/udev/rules.d/68-sdm-lvm.rules"

# A SCSI LUN gets a multipath device. The daemon needs a file, and the array's vendor prescribes a longer interval.
printf 'E: %s\n' SUBSYSTEM=block DEVTYPE=disk DEVNAME=/dev/dm-99 DM_UUID=mpath-3600b007 >/run/udev-database
expect 5 check "hint: dnf install device-mapper-multipath"
add_unit multipathd ConditionPathExists=/etc/multipath.conf
stub multipath true
# shellcheck disable=SC2016 # The stub expands them.
stub multipathd 'case $2 in
  config) printf "defaults {\n\tpolling_interval %s\n\tmax_polling_interval 1\n}\n" "$(cat /run/interval)" ;;
  paths) echo "3600b007|active" ;;
  maps) echo "3600b007|3600b007|$(grep -ohsP "no_path_retry \K.*" /etc/multipath/conf.d/* || echo 30) chk" ;;
  esac'
echo 5 >/run/interval
expect 5 prepare "changed  /etc/multipath.conf exists" "changed  multipathd.service runs" "changed  multipath has the LUN"
echo 10 >/run/interval
expect 5 check "MISSING  multipath has the LUN"
expect 5 prepare "changed  multipath has the LUN"
grep -q 'no_path_retry 8$' /etc/multipath/conf.d/sdm-3600b007.conf

# The site adds settings later, which override sdm's or are hidden by them.
printf 'multipaths { multipath {\nwwid 3600b007\nno_path_retry queue\n} }\n' >/etc/multipath/conf.d/zz.conf
expect 5 check "MISSING  /etc/multipath/conf.d/zz.conf does not override" "WARNING  /dev/mapper/3600b007 has only one path"
rm /etc/multipath/conf.d/zz.conf
# shellcheck disable=SC2016 # These are not commands.
install -D /dev/fd/0 /etc/lvm/lvmlocal.conf <<<'devices/global_filter = [ "r|sdm|" ] # Written by `sdm host prepare`.
devices { global_filter = [ "r|^/dev/vdc|" ] }'
before=$(cksum /etc/lvm/lvmlocal.conf)
expect 5 prepare "MISSING  LVM has one global_filter"
[ "$(cksum /etc/lvm/lvmlocal.conf)" = "$before" ]

# Without the cluster, a LUN with a label of LVM may belong to a domain.
rm /etc/udev/rules.d/99-sdm.rules
echo 'E: ID_FS_TYPE=LVM2_member' >>/run/udev-database
expect 0 check "this host is prepared"
kill "$(cat /run/sdm.pid)"
while [ -e "/proc/$(cat /run/sdm.pid)/exe" ]; do sleep 0.05; done
expect 5 check "MISSING  all LUNs of the cluster's domains" "the cluster did not answer"
