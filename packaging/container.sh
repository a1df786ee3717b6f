# shellcheck shell=bash
# A private overlay of this machine with a systemd of its own, in which check and check-readme install the package.

fail() { echo "FAILED: $1" >&2; exit 1; }
step() { echo "-- $1"; }

eventually() {
  for _ in $(seq 600); do "$@" && return; sleep 0.1; done
  fail "timed out: $*"
}
# Mounts the overlay at WORK/layers/root. All writes go to memory or to WORK. Needs a private mount namespace.
make_overlay() {
  local work="$1"
  mkdir "$work/layers" "$work/tmp"
  mount -t tmpfs tmpfs "$work/layers"
  local root="$work/layers/root"
  mkdir "$root" "$work/layers/upper" "$work/layers/work"
  mount -t overlay overlay -o "lowerdir=/,upperdir=$work/layers/upper,workdir=$work/layers/work" "$root"
  mount -t proc proc "$root/proc"
  mount -t tmpfs -o mode=755 tmpfs "$root/dev"
  cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} "$root/dev"
  ln -s pts/ptmx "$root/dev/ptmx"
  mount -t tmpfs tmpfs "$root/run"
  # The demo needs a real file system, for direct I/O.
  chmod 1777 "$work/tmp"
  mount --bind "$work/tmp" "$root/tmp"
  # Hide this machine's own installation, and the rules with which container images omit documentation and service actions.
  chroot "$root" bash -c 'rm -rf /{etc,var/lib}/sdm /etc/dpkg/dpkg.cfg.d/* /usr/sbin/policy-rc.d /etc/systemd/system/*'
  install -m 644 "${BASH_SOURCE[0]}" "$root/tmp/container.sh"
}

# Runs in the overlay. Boots a systemd in its own namespaces and control group. It knows only the units in
# /etc/systemd/system, in /run/units and in the directory of the argument.
start_systemd() {
  local target group
  mkdir -p /run/units /run/cgroup
  for target in default basic sysinit; do printf '[Unit]\nDefaultDependencies=no\n' >"/run/units/$target.target"; done
  mount -t cgroup2 none /run/cgroup
  group=$(mktemp -d "/run/cgroup/sdm-check-XXXXXX")
  echo "$group" >/run/systemd.group
  (
    echo 0 >"$group/cgroup.procs"
    export container=sdm-check SYSTEMD_UNIT_PATH="/etc/systemd/system:/run/units${1:+:$1}" SYSTEMD_GENERATOR_PATH=/nonexistent
    exec unshare --mount --pid --cgroup --uts --ipc --fork --mount-proc sh -ec 'mount --bind -o ro /proc/sys /proc/sys
      mount -t sysfs -o ro none /sys; mount -t cgroup2 none /sys/fs/cgroup; exec /lib/systemd/systemd --log-target null'
  ) >>/tmp/services.log 2>&1 &
  local parent=$!
  disown
  eventually test -S /run/systemd/private
  pgrep --parent "$parent" >/run/systemd.pid
}

beside_systemd() { nsenter --target "$(</run/systemd.pid)" --mount --pid --cgroup --uts --net --root --wd "$@"; }

stop_systemd() {
  kill -KILL "$(</run/systemd.pid)"
  eventually remove_control_group
}

# Fails while a process of the group has not exited.
remove_control_group() { find "$(</run/systemd.group)" -depth -type d -delete 2>/dev/null; }
