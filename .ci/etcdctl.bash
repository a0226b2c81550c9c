# Functions for sessions of the unmodified etcdctl with a cluster of three nodes. The scripts in this directory source this file.

# start_demo starts the cluster, and returns when it is ready. It sets:
#   demo_pid   process ID of the cluster
#   addresses  one address per node
#   shards     addresses for clients of the keyspace shards, separated by commas: etcdctl cannot select a keyspace
start_demo() {
	local line
	exec {demo}< <(exec bin/cairn demo --listen-keyspace shards)
	demo_pid=$!
	addresses=()
	while read -r -t 60 -u "$demo" line && [[ $line != "Show its state"* ]]; do # printed when the cluster is ready
		[[ $line =~ ^127\.0\.0\.1:[0-9]+$ ]] && addresses+=("$line")
	done
	[ "${#addresses[@]}" = 6 ] || { echo "cairn demo printed ${#addresses[@]} addresses, want 6" >&2; exit 1; }
	shards=${addresses[3]},${addresses[4]},${addresses[5]}
	addresses=("${addresses[@]:0:3}")
	export CAIRN_HOST=${addresses[0]}
	export ETCDCTL_ENDPOINTS=${addresses[0]},${addresses[1]},${addresses[2]}
}

# stop_demo stops the cluster, and checks its exit code.
stop_demo() {
	kill -TERM "$demo_pid"
	wait "$demo_pid" || { echo "cairn demo exited with code $? after SIGTERM" >&2; exit 1; }
}

# same WANT GOT NAME compares two texts.
same() {
	[ "$1" = "$2" ] && return
	printf '%s: got:\n%s\nwant:\n%s\n' "$3" "$2" "$1" >&2
	exit 1
}

# want OUTPUT COMMAND... runs a command, and compares its output.
want() {
	local output=$1 got
	shift
	echo "\$ $*"
	got=$("$@")
	same "$output" "$got" "$*"
}

# refused TEXT COMMAND... runs a command that must fail and print TEXT.
refused() {
	local text=$1 got
	shift
	echo "\$ $* (must fail)"
	if got=$("$@" 2>&1); then
		echo "the command succeeded: $got" >&2
		exit 1
	fi
	[[ $got == *"$text"* ]] || { echo "got error: $got"$'\n'"want: $text" >&2; exit 1; }
}
