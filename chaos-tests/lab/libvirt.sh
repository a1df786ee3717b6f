#!/usr/bin/env bash
# Runs libvirt hosts for tests, without systemd or KVM. Each host has its own mount and UTS namespaces, and shares the
# network, the process ids and all other directories with this machine. It installs nothing on the machine, and needs
# Debian 12 on amd64 and root.
set -euo pipefail

usage() {
  cat >&2 <<'END'
usage: libvirt.sh prepare               download and unpack libvirt, QEMU, sanlock and Pacemaker into $LIBVIRT_DIR, if needed
       libvirt.sh host DIR [OPTION...]  run a host in the foreground; DIR's last component is its name
           --sdm FILE                   install FILE as /usr/bin/sdm, and the package's libvirt hook
           --fixed-qemu                 run Debian 13's QEMU instead of 10.0.2, whose mirror can miss writes
           --networks                   let libvirt make bridges and tap devices; use it only in a network namespace
           --qemu-user USER             run QEMU as USER instead of root
           --sanlock-plugin             make sanlock libvirt's lock manager
           --sanlock                    the same, and run sanlock without a watchdog
       libvirt.sh wait DIR              wait until the host's libvirtd accepts connections
       libvirt.sh run DIR COMMAND...    run a command in the host
       libvirt.sh libvirtd DIR ACTION   kill or restart the host's libvirtd
       libvirt.sh stop DIR              kill all processes of the host; so does the end of `host`

LIBVIRT_DIR defaults to target/libvirt. DIR keeps the host's /etc, /var/lib and /var/log, and libvirtd.log. Each start
is a boot: it has an empty /run and a new boot id.
END
  exit 2
}

SOURCES=$(dirname "$(realpath "$0")")
# shellcheck source-path=SCRIPTDIR
source "$SOURCES/unpack.sh"
export LIBVIRT_DIR=${LIBVIRT_DIR:-${CARGO_TARGET_DIR:-$SOURCES/../../target}/libvirt}
PACKAGES=(libvirt-daemon libvirt-daemon-driver-qemu libvirt-daemon-plugin-sanlock libvirt-clients qemu-system-x86
  qemu-utils sanlock swtpm swtpm-tools ovmf pacemaker pacemaker-cli-utils corosync resource-agents libxml2-utils
  libvirt-daemon-driver-network dnsmasq-base)
SOCKET=/run/libvirt/libvirt-sock
# Where a host sees the files of Debian 13's QEMU.
FIXED_QEMU_ROOT=/run/fixed-qemu
# Enough for a loaded machine, and for an emulated one.
TIMEOUT_SECONDS=120

die() { echo "libvirt.sh: $*" >&2; exit 1; }

await() {
  local what=$1 deadline=$((SECONDS + TIMEOUT_SECONDS))
  shift
  until "$@"; do
    [ "$SECONDS" -lt "$deadline" ] || die "timed out waiting until $what"
    sleep 0.05
  done
}

# Makes apt use only these suites of this machine's mirror, and prefer the last one. Its files are in $LIBVIRT_DIR/apt.
use_suites() {
  local apt suite mirror
  unset APT_CONFIG
  mirror=$(debian_mirror)
  mkdir -p "$LIBVIRT_DIR/apt/lists/partial"
  apt=$(realpath "$LIBVIRT_DIR/apt")
  for suite in "$@"; do
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main"
  done >"$apt/sources.list"
  printf '%s "%s";\n' Dir::Etc::SourceList "$apt/sources.list" Dir::Etc::SourceParts - Dir::State::Lists "$apt/lists" \
    Dir::Cache "$apt" APT::Default-Release "$suite" APT::Sandbox::User root >"$apt/apt.conf"
  export APT_CONFIG=$apt/apt.conf
  apt-get update -qq
}

prepare_libvirt() {
  local stamp
  # What must be unpacked depends on what this machine has installed.
  stamp=$(cat - /var/lib/dpkg/status <<<"${PACKAGES[*]}" | cksum)
  if [ "$(cat "$LIBVIRT_DIR/prepared" 2>/dev/null)" = "$stamp" ]; then return; fi
  grep -qx VERSION_CODENAME=bookworm /etc/os-release || die "this machine does not run Debian 12"
  echo "libvirt.sh: unpacking libvirt and QEMU into $LIBVIRT_DIR" >&2
  rm -rf "$LIBVIRT_DIR"/{prepared,capabilities}
  mkdir -p "$LIBVIRT_DIR/capabilities"
  use_suites bookworm bookworm-backports
  unpack "$LIBVIRT_DIR/root" "${PACKAGES[@]}"
  # libvirtd starts each emulator that it finds, to ask for its capabilities.
  rm -r "$LIBVIRT_DIR/apt" "$LIBVIRT_DIR"/root/usr/bin/{qemu-system-i386,kvm}
  echo "$stamp" >"$LIBVIRT_DIR/prepared"
}

# Debian 13's QEMU needs a newer C library than this machine has, so it gets all of its libraries and their loader.
prepare_fixed_qemu() {
  local fixed=$LIBVIRT_DIR/fixed-qemu libraries=$FIXED_QEMU_ROOT/usr/lib/x86_64-linux-gnu
  if [ -e "$fixed/prepared" ]; then return; fi
  echo "libvirt.sh: unpacking Debian 13's QEMU into $fixed" >&2
  mkdir -p "$fixed/capabilities"
  use_suites trixie
  echo 'Dir::State::status "/dev/null";' >>"$APT_CONFIG"
  unpack "$fixed/root" qemu-system-x86
  rm -r "$LIBVIRT_DIR/apt"
  # The process gets the name of this link.
  ln -s usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2 "$fixed/root/qemu-system-x86_64"
  cat >"$fixed/wrapper" <<END
#!/bin/sh
export QEMU_MODULE_DIR=$libraries/qemu
exec $FIXED_QEMU_ROOT/qemu-system-x86_64 --library-path $libraries $FIXED_QEMU_ROOT/usr/bin/qemu-system-x86_64 "\$@"
END
  chmod 755 "$fixed/wrapper"
  touch "$fixed/prepared"
}

prepare() {
  mkdir -p "$LIBVIRT_DIR"
  exec 9>"$LIBVIRT_DIR/lock" && flock 9
  prepare_libvirt
  prepare_fixed_qemu
}

overlay() {
  local target=$1 lower=$2
  mkdir -p "$dir$target" "$dir/work$target"
  mount -t overlay overlay -o "lowerdir=$lower,upperdir=$dir$target,workdir=$dir/work$target" "$target"
}

mount_private_directories() {
  local path
  overlay /usr "$LIBVIRT_DIR/root/usr:/usr"
  overlay /etc /etc
  # In the lab, the new /run hides $LIBVIRT_DIR.
  cp "$LIBVIRT_DIR"/root/etc/swtpm* /etc/
  for path in /var/{lib,log,cache}; do mkdir -p "$dir$path" && mount --bind "$dir$path" "$path"; done
  # The hosts share libvirt's cache of QEMU's capabilities, which saves each of them seconds.
  mount --bind --mkdir "$LIBVIRT_DIR/capabilities" /var/cache/libvirt/qemu/capabilities
  mount -t tmpfs -o mode=755 tmpfs /run
  # This /dev has no /dev/kvm and no watchdog.
  mount -t tmpfs -o mode=755 --mkdir tmpfs /run/dev
  cp -a /dev/{null,zero,full,random,urandom,tty,fd} /run/dev/
  ln -s pts/ptmx /run/dev/ptmx && ln -s fd/0 /run/dev/stdin && ln -s fd/1 /run/dev/stdout && ln -s fd/2 /run/dev/stderr
  mount -t devpts -o ptmxmode=666 --mkdir devpts /run/dev/pts
  mount --rbind --mkdir /dev/shm /run/dev/shm
  mount --move /run/dev /dev
  cat /proc/sys/kernel/random/uuid >/run/boot_id
  mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
}

configure() {
  hostname "${dir##*/}"
  if [ ! -e "$dir/etc/machine-id" ]; then
    rm -rf /etc/libvirt /etc/sdm /etc/machine-id
    tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
    printf '127.0.0.1 %s\n' localhost "${dir##*/}" >>/etc/hosts
  fi
  mkdir -p /etc/libvirt/drivers
  grep -q ^libvirt-qemu: /etc/passwd || echo libvirt-qemu:x:64055:64055::/:/bin/false >>/etc/passwd
  grep -q ^libvirt-qemu: /etc/group || echo libvirt-qemu:x:64055: >>/etc/group
  # With only this driver, libvirtd leaves the machine's network alone.
  ln -sf /usr/lib/x86_64-linux-gnu/libvirt/connection-driver/libvirt_driver_qemu.so /etc/libvirt/drivers/
  printf '%s\n' 'host_uuid_source="machine-id"' 'auth_unix_rw="none"' 'unix_sock_rw_perms="0700"' \
    >/etc/libvirt/libvirtd.conf
  printf '%s\n' 'user="root"' 'group="root"' dynamic_ownership=0 remember_owner=0 'security_driver="none"' \
    'cgroup_controllers=[]' 'namespaces=[]' 'stdio_handler="file"' 'swtpm_user="root"' 'swtpm_group="root"' \
    "shared_filesystems=[\"$(realpath "$dir/../..")\"]" >/etc/libvirt/qemu.conf
}

install_sdm() {
  ln -sfn "$1" /usr/bin/sdm
  install -D "$SOURCES/../../packaging/libvirt/sdm" /etc/libvirt/hooks/qemu.d/sdm
}

# Mounts end with the host, so its next boot can have the other QEMU.
use_fixed_qemu() {
  local fixed=$LIBVIRT_DIR/fixed-qemu
  [ -e "$fixed/prepared" ] || die "Debian 13's QEMU is not unpacked in $fixed; run: libvirt.sh prepare"
  mount --bind --mkdir "$fixed/root" "$FIXED_QEMU_ROOT"
  mount --bind "$fixed/wrapper" /usr/bin/qemu-system-x86_64
  mount --bind "$fixed/capabilities" /var/cache/libvirt/qemu/capabilities
}

enable_networks() {
  ln -sf /usr/lib/x86_64-linux-gnu/libvirt/connection-driver/libvirt_driver_network.so /etc/libvirt/drivers/
  mkdir /dev/net && mknod /dev/net/tun c 10 200
}

set_qemu_user() {
  sed -i -e "s/^user=.*/user=\"$1\"/" -e "s/^group=.*/group=\"$(id -gn "$1")\"/" /etc/libvirt/qemu.conf
}

enable_sanlock_plugin() {
  echo 'lock_manager="sanlock"' >>/etc/libvirt/qemu.conf
  printf '%s\n' auto_disk_leases=0 require_lease_for_disks=0 'user="root"' 'group="root"' \
    >/etc/libvirt/qemu-sanlock.conf
}

start_sanlock() {
  SANLOCK_PRIVILEGED=0 setsid -f sanlock daemon -D -w 0 -l 0 -h 0 -U root -G root -e "${dir##*/}" \
    >>"$dir/sanlock.log" 2>&1
  await "sanlock responds" sanlock client status >/dev/null 2>&1
}

start_libvirtd() {
  rm -f "$SOCKET"
  env -i PATH="$PATH" LIBVIRT_DRIVER_DIR=/etc/libvirt/drivers setsid -f libvirtd </dev/null >>"$dir/libvirtd.log" 2>&1
}

# A process that has exited has no namespace, even if its parent has not collected it.
has_exited() { [ ! -e "/proc/$1/ns/uts" ]; }

kill_libvirtd() {
  local pid
  pid=$(cat /run/libvirtd.pid 2>/dev/null) || return 0
  if [ "/proc/$pid/ns/uts" -ef /proc/self/ns/uts ]; then kill -KILL "$pid"; fi
  await "libvirtd has exited" has_exited "$pid"
  rm /run/libvirtd.pid
}

# Waits for the end of its input, and then kills the other processes of the host. QEMU and libvirtd are not children of
# `host`, so the kernel would leave them running.
janitor() {
  local process found=yes
  cat >/dev/null
  while [ -n "$found" ]; do
    found=
    for process in /proc/[0-9]*; do
      if [ "$process" != /proc/$$ ] && [ "$process/ns/uts" -ef /proc/$$/ns/uts ]; then
        kill -KILL "${process#/proc/}" 2>/dev/null || true
        found=yes
      fi
    done
    [ -z "$found" ] || sleep 0.02
  done
}

# Runs in the new namespaces.
boot() {
  # The janitor holds the lock until the host's last process has exited.
  exec 9>"$dir/lock"
  flock --timeout 5 9 || die "the host in $dir is running"
  exec 8> >(exec setsid bash -c "$(declare -f janitor); janitor" >/dev/null 2>&1) 9>&-
  {
    mount_private_directories
    configure
    while [ $# -gt 0 ]; do
      case $1 in
      --sdm) install_sdm "$(realpath "${2:?--sdm needs a file}")"; shift ;;
      --fixed-qemu) use_fixed_qemu ;;
      --networks) enable_networks ;;
      --qemu-user) set_qemu_user "${2:?--qemu-user needs a user}"; shift ;;
      --sanlock-plugin) enable_sanlock_plugin ;;
      --sanlock) enable_sanlock_plugin; start_sanlock ;;
      *) usage ;;
      esac
      shift
    done
    start_libvirtd
  } 8>&-
  echo $$ >"$dir/pid"
  exec sleep infinity
}

# The process id alone could belong to another process by now.
is_running() { [ -s "$dir/pid" ] && [ "/proc/$(<"$dir/pid")/root/var/log" -ef "$dir/var/log" ]; }

enter() {
  is_running || die "no host is running in $dir"
  exec nsenter --target "$(<"$dir/pid")" --mount --uts --wdns="$PWD" \
    env SANLOCK_RUN_DIR=/run/sanlock LIBVIRT_DEFAULT_URI=qemu:///system "$@"
}

await_libvirtd() {
  await "libvirtd listens; see $dir/libvirtd.log" test -S "$SOCKET"
  await "libvirtd responds; see $dir/libvirtd.log" virsh -q -c qemu:///system uri >/dev/null
}

control_libvirtd() {
  case $1 in
  kill) kill_libvirtd ;;
  restart) kill_libvirtd; start_libvirtd; await_libvirtd ;;
  *) usage ;;
  esac
}

# Prints a script that calls a function of this file. The functions that need a host's namespaces run this way, so that
# no command line can run them on the machine itself.
script_for() {
  echo 'set -euo pipefail'
  declare -p dir SOURCES LIBVIRT_DIR FIXED_QEMU_ROOT SOCKET TIMEOUT_SECONDS
  declare -f
  echo "$1 \"\$@\""
}

if [ $# -ge 2 ]; then dir=$(realpath -m "$2"); fi
PATH=$PATH:/usr/sbin:/sbin
case ${1:-}:$# in
prepare:1) prepare ;;
*:[01] | run:2) usage ;;
host:*)
  [ -e "$LIBVIRT_DIR/prepared" ] || die "libvirt is not unpacked in $LIBVIRT_DIR; run: $0 prepare"
  mkdir -p "$dir"
  unset SANLOCK_RUN_DIR
  exec unshare --mount --uts --propagation slave bash -c "$(script_for boot)" libvirt.sh "${@:3}"
  ;;
wait:2) await "the host in $dir runs" is_running; enter bash -c "$(script_for await_libvirtd)" ;;
run:*) enter "${@:3}" ;;
libvirtd:3) enter bash -c "$(script_for control_libvirtd)" libvirt.sh "$3" ;;
stop:2) if is_running; then kill -KILL "$(<"$dir/pid")"; fi; flock "$dir/lock" true ;;
*) usage ;;
esac
