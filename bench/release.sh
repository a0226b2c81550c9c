#!/usr/bin/env bash
# Makes the measurements of docs/explanation/performance.md, or only those that the arguments name, and saves each as
# out/release/NAME.json. All of them take about two hours on two cores, and need root, kube-apiserver, and an
# otherwise idle machine.
set -euo pipefail
cd "$(dirname "$0")"
export CGO_ENABLED=0 GOFLAGS="${GOFLAGS:-} -trimpath -buildvcs=false"

ordinary=kill-server,kill,pause,cut,brief-pause,pause-manager,pause-others,switchover,metadata
needless=stale-standbys,freeze,freeze-all,long-statement
without_clients="shards --every 1h --settle 5s"

# Each line has the name of a measurement, its suite, and the suite's flags.
measurements="kv kv --peers etcd-3.7 --keys 10000 --rounds 7
kv-last kv --peers last-release --keys 10000 --rounds 7
kv-batches kv --peers etcd-3.7,last-release --keys 10000 --clients 512 --rounds 7 --cairn-client
txns txns --peers last-release --cases ^(1|2|16).range.*(random|conflicting) --length 2s
ranges ranges --ranges 10,1000 --length 4s
shards shards --parts drain,kill --managers cairn,last-release,etcd --rounds 5 --settle 6s
shards-light shards --parts drain --managers cairn,last-release,etcd --rounds 5 --settle 6s --every 4s
repair $without_clients --parts repair --managers cairn,last-release --nodes 9 --shards 480 --bytes 2097152 --rounds 3
repair-small $without_clients --parts repair --managers cairn,last-release --nodes 9 --shards 2400 --bytes 1024 --rounds 3
grow $without_clients --parts grow --managers cairn --nodes 6 --shards 240 --settle 10s --rounds 3
scale-1000 $without_clients --parts scale --managers cairn --shards 1000
scale-10000 $without_clients --parts scale --managers cairn --shards 10000
scale-100000 $without_clients --parts scale --managers cairn --shards 100000
planner-1000 allocator --nodes 10 --ranges 1000 --planners 1
planner-10000 allocator --nodes 10 --ranges 10000 --planners 1
planner-100000 allocator --nodes 10 --ranges 100000 --planners 1
shards-idle shards --parts idle --managers cairn --nodes 3 --shards 10000 --settle 75s
status shards --parts status --managers cairn --nodes 9 --shards 2400
kv-large kv --peers etcd-3.7 --keys 1000000 --clients 512 --length 12s
calls calls
kubernetes kubernetes
idle idle --ranges 0,10000 --rounds 5 --length 12s
failover failover --systems etcd-3.7,last-release,cairn --rounds 5
postgres-cost postgres-cost --systems cairn,last-release
postgres postgres --systems cairn,last-release,patroni,patroni-tuned --rounds 5 --faults $ordinary
postgres-needless postgres --systems cairn,cairn-async,patroni,patroni-tuned --rounds 1 --faults $needless
valkey valkey"

selected=
for name in "$@"; do
	if ! selected+=$(grep -- "^$name " <<<"$measurements")$'\n'; then
		echo "unknown measurement \"$name\" (valid names: $(cut -d ' ' -f 1 <<<"$measurements" | xargs))" >&2
		exit 2
	fi
done

mkdir -p out/release
go build -o out/bin/bench .

status=0
while read -r -a words; do
	path=out/release/${words[0]} began=$SECONDS verdict=ok
	out/bin/bench "${words[@]:1}" -o json >"$path.json" 2>"$path.log" </dev/null || verdict="FAILED, see $path.log" status=1
	echo "${words[0]}: $verdict, $((SECONDS - began))s"
done < <(grep . <<<"${selected:-$measurements}")
exit $status
