#!/usr/bin/env bash
# Runs Corosync and Pacemaker on two hosts of libvirt.sh, with the package's agents and a power switch.
# Each node has its own network namespace, because libqb uses abstract sockets.
set -euo pipefail

SOURCES=$(dirname "$(realpath "$0")")
LIBVIRT=$SOURCES/libvirt.sh
PATH=$PATH:/usr/sbin:/sbin

# Runs in a host. Arguments: the package's agents, libvirt.sh, and the directories of both hosts.
configure() {
  local agents=$1 libvirt=$2 first=$3 second=$4
  grep -q ^hacluster: /etc/passwd || echo hacluster:x:64056:64056::/:/bin/false >>/etc/passwd
  grep -q ^haclient: /etc/group || echo haclient:x:64056: >>/etc/group
  install -d -o hacluster -g haclient /var/lib/pacemaker/{,cib,pengine,cores,blackbox} /var/log/pacemaker
  mkdir -p /etc/corosync /var/lib/corosync /run/resource-agents
  mount -t tmpfs tmpfs /dev/shm
  install -D "$agents/vm" /usr/lib/ocf/resource.d/sdm/vm
  install "$agents/fence_sdm" /usr/sbin/
  touch /run/machine-network /run/node-network
  mount --bind /proc/self/ns/net /run/machine-network
  unshare --net=/run/node-network ip link set lo up
  # The members listen on the machine's loopback addresses.
  install /dev/stdin /usr/local/sbin/sdm <<END
#!/bin/sh
exec nsenter --net=/run/machine-network /usr/bin/sdm "\$@"
END
  # The switch fails while the host's directory has the file switch-broken.
  install /dev/stdin /usr/sbin/fence_power <<END
#!/bin/sh
input=\$(cat)
host='${first%/*}'/\$(echo "\$input" | sed -n 's/^plug=//p')
case \$input in
  *action=metadata*) fence_sdm -o metadata ;;
  *action=off*) touch "\$host/switch-used" && [ ! -e "\$host/switch-broken" ] && '$libvirt' stop "\$host" ;;
esac
END
  cat >/etc/corosync/corosync.conf <<END
totem {
  version: 2
  cluster_name: lab
  token: 6000
}
system {
  sched_rr: no
  move_to_root_cgroup: no
}
quorum {
  provider: corosync_votequorum
  two_node: 1
}
nodelist {
  node {
    name: ${first##*/}
    nodeid: 1
    ring0_addr: 192.0.2.1
  }
  node {
    name: ${second##*/}
    nodeid: 2
    ring0_addr: 192.0.2.2
  }
}
END
}

run() { "$LIBVIRT" run "$1" nsenter --net=/run/node-network env PATH=/usr/local/sbin:/usr/sbin:/usr/bin "${@:2}"; }

start() {
  local dir number=0
  for dir in "$@"; do
    "$LIBVIRT" run "$dir" bash -ec "$(declare -f configure); configure \"\$@\"" - "$SOURCES/../../packaging/pacemaker" "$LIBVIRT" "$@"
  done
  run "$1" ip link add ring type veth peer name ring netns "/proc/$(<"$2/pid")/root/run/node-network"
  for dir in "$@"; do
    run "$dir" ip address add "192.0.2.$((++number))/24" dev ring
    run "$dir" ip link set ring up
    run "$dir" setsid -f corosync -f </dev/null >"$dir/corosync.log" 2>&1
    run "$dir" setsid -f pacemakerd </dev/null >"$dir/pacemakerd.log" 2>&1
  done
}

case ${1:-}:$# in
start:3) start "$2" "$3" ;;
run:*) run "${@:2}" ;;
*) echo "usage: pacemaker.sh start DIR DIR | pacemaker.sh run DIR COMMAND..." >&2; exit 2 ;;
esac
