#!/usr/bin/env bash
# A drill for people on call: four machines in network namespaces, and ten faults in random order. Do not read on if you want to be surprised.
set -euo pipefail
usage() {
	cat <<'END'
Usage: tools/drill.sh COMMAND   (needs root, and make build etcdctl)
  up                     start the machines db1 to db4, each with Cairn and the sample database, and the shard group demo
  next                   inject the next fault, and page you
  check                  exit with 0 if the fault is repaired; otherwise say what users still see
  on db1 COMMAND…        run a command on a machine, in its directory, with cairn, shardkv and etcdctl in PATH
  start|stop db1 UNIT    start or stop the unit cairn or database. A machine's directory has UNIT.flags, UNIT.env, UNIT.log and UNIT.pid
  down                   stop and delete everything
END
	exit 2
}
bin=$(cd "$(dirname "$0")/../bin" && pwd) dir=${DRILL_DIR:-/tmp/cairn-drill} machines=(db1 db2 db3 db4)

on() { (cd "$dir/$1" && PATH=$bin:$PATH CAIRN_HOST=127.0.0.1:7400 ETCDCTL_ENDPOINTS=127.0.0.1:7400 exec ip netns exec "drill-$1" "${@:2}"); }
address() { echo "10.77.0.${1#db}"; }
running() { [ -s "$dir/$1/$2.pid" ] && ps -o state= -p "$(<"$dir/$1/$2.pid")" | grep -qv Z; }
signal() { ! running "$2" "$3" || kill "-$1" "$(<"$dir/$2/$3.pid")"; }
await() { for _ in $(seq 60); do "$@" >/dev/null 2>&1 && return; sleep 0.5; done; "$@"; }
stopped() { ! running "$@"; }
crash() { signal KILL "$@"; await stopped "$@"; }
stop() { signal TERM "$@"; await stopped "$@" || crash "$@"; }
start() {
	local program=$([ "$2" = cairn ] && echo 'cairn start' || echo 'shardkv serve')
	running "$@" || on "$1" setsid -f bash -c 'echo $$ >"$0.pid"; exec env "$@"' "$2" $(<"$dir/$1/$2.env") $program $(<"$dir/$1/$2.flags") \
		>>"$dir/$1/$2.log" 2>&1 </dev/null
}

up() {
	mkdir "$dir"
	ip netns add drill-switch && ip -n drill-switch link add br0 up type bridge
	for m in "${machines[@]}"; do
		mkdir -p "$dir/$m/disk" && mount -t tmpfs -o size=512m tmpfs "$dir/$m/disk"
		ip netns add "drill-$m" && ip -n "drill-$m" link set lo up
		ip -n "drill-$m" link add eth0 up type veth peer name "$m" netns drill-switch
		ip -n drill-switch link set "$m" up master br0 && ip -n "drill-$m" address add "$(address "$m")/24" dev eth0
		echo "--name $m --store disk/cairn --insecure --listen :7400 --advertise $(address "$m"):7400 --join 10.77.0.1:7400,10.77.0.2:7400,10.77.0.3:7400,10.77.0.4:7400" \
			"--agent group=demo,socket=$dir/$m/agent.sock,endpoint=$(address "$m"):7500" >"$dir/$m/cairn.flags"
		echo "--dir data --listen $(address "$m"):7500 --socket $dir/$m/agent.sock" >"$dir/$m/database.flags"
		touch "$dir/$m/"{cairn,database}.env
		start "$m" database && start "$m" cairn
	done
	await on db1 cairn init
	await on db1 cairn shard-group create demo --shards 8 --wait
	declare -F | sed -n 's/.* fault_//p' | shuf >"$dir/.faults"
}

down() {
	for m in "${machines[@]}"; do
		ip netns pids "drill-$m" | xargs -r kill -9
		ip netns delete "drill-$m" && umount -l "$dir/$m/disk"
	done || true
	ip netns delete drill-switch || true
	rm -rf "$dir"
}

check() {
	for m in "${machines[@]}"; do
		on "$m" curl -sf -m 2 -o /dev/null http://127.0.0.1:7400/readyz && running "$m" database || { echo "a machine is not ready"; return 1; }
		[ "$(df --output=pcent "$dir/$m/disk" | tr -dc 0-9)" -lt 90 ] || { echo "a machine is about to fail again"; return 1; }
		for other in "${machines[@]}"; do
			on "$m" curl -sf -m 2 -o /dev/null "http://$(address "$other"):7400/livez" || { echo "some requests are slow"; return 1; }
		done
	done
	[ "$(on db1 cairn shard-group show demo | grep -c '  attached$')" = ${#machines[@]} ] || { echo "a database gets no requests"; return 1; }
	on db1 etcdctl put probe ok >/dev/null 2>&1 || { echo "writes of metadata fail"; return 1; }
	for key in $(seq 24); do
		on db1 shardkv put "$key" ok >/dev/null 2>&1 || { echo "some writes to the database fail"; return 1; }
	done
	echo "all is well"
}

# Each fault gets two different machines.
fault_crash() { crash "$1" cairn; }
fault_frozen() { signal STOP "$1" cairn; }
fault_database() { crash "$1" database && sed -i 's/agent.sock/agent.socket/' "$dir/$1/database.flags" && start "$1" database; }
fault_full_disk() {
	cat /dev/zero >"$dir/$1/disk/core.4711" 2>/dev/null || true
	for key in $(seq 40); do head -c 1000000 /dev/zero | tr '\0' x | on "$2" etcdctl put filler >/dev/null 2>&1 && running "$1" cairn || break; done
	crash "$1" cairn && start "$1" cairn
}
fault_lost_store() { crash "$1" cairn && rm -rf "$dir/$1/disk/cairn" && start "$1" cairn; }
fault_corrupt_store() { stop "$1" cairn && shred -n 1 -x "$dir/$1"/disk/cairn/MANIFEST-* && start "$1" cairn; }
fault_old_store() {
	stop "$1" cairn && cp -a "$dir/$1/disk/cairn" "$dir/$1/snapshot" && start "$1" cairn && await check
	stop "$1" cairn && mv "$dir/$1/disk/cairn" "$dir/$1/cairn.before-restore" && mv "$dir/$1/snapshot" "$dir/$1/disk/cairn" && start "$1" cairn
}
fault_link() { ip -n "drill-$1" route add blackhole "$(address "$2")"; }
fault_majority() { for m in "${machines[@]}"; do [ "$m" = "$1" ] || crash "$m" cairn; done; }
fault_quota() {
	stop "$1" cairn && sed -i 's/$/ --quota-backend-bytes 134217728/' "$dir/$1/cairn.flags" && start "$1" cairn && await check
	on "$1" cairn policy set --keyspace default replicas=4 --yes >/dev/null
	for key in $(seq 200); do head -c 750000 /dev/urandom | base64 -w0 | on "$1" etcdctl put "old/$key" >/dev/null 2>&1 || break; done
}

next() {
	local fault=$(head -1 "$dir/.faults")
	[ -n "$fault" ] || { echo "the drill is over"; return; }
	await check || { echo "repair the last fault first"; return 1; }
	sed -i 1d "$dir/.faults"
	trap "echo 'the drill is broken: cannot inject the fault $fault' >&2" EXIT
	"fault_$fault" $(shuf -e "${machines[@]}") >/dev/null
	trap - EXIT
	echo "PAGE: something is wrong with the cluster"
}

case ${1:-} in
up | next | check | on | start | stop | down) "$@" ;;
*) usage ;;
esac
