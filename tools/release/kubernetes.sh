#!/usr/bin/env bash
# Usage: tools/release/kubernetes.sh run COMMAND...
#
# Starts a real Kubernetes cluster with the machines m1, m2 and m3, runs COMMAND, and exits with its code. The cluster
# lives in namespaces that end with COMMAND. It has no route to other networks, and downloads nothing.
#
# COMMAND runs beside the control plane, with kubectl and helm on its PATH, and with KUBECONFIG and CLUSTER_DIR set. It
# reaches pods and Services by address and by name. COMMAND and the pods also reach these servers:
#
#   registry.test:5000   an image registry, over plain HTTP
#   s3.test:8333         S3 over TLS, with the bucket "backups" and the certificate $CLUSTER_DIR/s3.crt
#
# COMMAND can call this script again to inject faults. N is 1, 2, 3 or 4:
#
#   machine N start            boot a new or killed machine, and wait until its node is ready
#   machine N kill             cut the link and then kill all processes, as in a power loss; the disk is kept
#   machine N cut|mend         start or stop dropping all packets to and from the machine
#   machine N exec COMMAND...  run a program of the host in the machine's network
#   apiserver stop|start       kill the API server, or start it and wait until it is ready
#
# The logs and the machines' disks are in a temporary directory. To keep them, set CLUSTER_DIR to an empty or new
# directory. To work in a cluster that runs "sleep infinity", wait until $CLUSTER_DIR/env exists, and then run:
#
#   nsenter --all --target "$(cat $CLUSTER_DIR/pid)" --wdns="$PWD" bash -c ". $CLUSTER_DIR/env && exec bash"
#
# The script needs root, and the programs of Kubernetes that .ci/install soak installs.
set -euo pipefail

self=$(realpath "$0")
PATH=/opt/kubernetes/bin:$PATH

# Machine N has the address $lan.N, and its pods are in $pods.N.0/24. The control plane and COMMAND share $control.
readonly lan=192.0.2 control=192.0.2.254 pods=10.244 services=10.96.0.0/16 api_service=10.96.0.1
readonly zones=([1]=a b c d) volumes_per_machine=32
readonly s3_key=test-key s3_secret=test-secret-of-the-bucket
# Inside the cluster, CLUSTER_DIR is also mounted here.
readonly state=/run/test-cluster

fail() {
	echo "kubernetes.sh: $*" >&2
	exit 1
}

usage() { fail "usage: run COMMAND... | machine 1-4 start|kill|cut|mend|exec COMMAND... | apiserver start|stop"; }

# await repeats a command until it succeeds. After five minutes, it prints the end of each log and fails.
await() {
	local deadline=$((SECONDS + 300)) output
	until output=$("$@" 2>&1); do
		if ((SECONDS > deadline)); then
			tail -n 5 "$CLUSTER_DIR"/log/* >&2
			fail "timed out waiting for $*: $output"
		fi
		sleep 0.5
	done
}

# daemon NAME COMMAND... starts a command that outlives its caller and writes to log/NAME.log.
daemon() { setsid "${@:2}" </dev/null >>"$CLUSTER_DIR/log/$1.log" 2>&1 & }

# remove_cgroup kills all processes of a control group, and removes the group with its descendants.
remove_cgroup() {
	echo 1 >"$1/cgroup.kill"
	await grep -qx 'populated 0' "$1/cgroup.events"
	await find "$1" -type d -delete
}

# run creates the cluster's namespaces, and cleans up when they end.
run() {
	cgroup=$(mktemp -d -p "$(findmnt --first-only --noheadings --types=cgroup2 --output=TARGET)" cairn-test-XXXX)
	temporary=$(mktemp -d)
	trap 'remove_cgroup "$cgroup"; rm -rf "$temporary"' EXIT
	CLUSTER_DIR=$(realpath -m "${CLUSTER_DIR:-$temporary}")
	mkdir -p "$CLUSTER_DIR"
	[ -z "$(ls -A "$CLUSTER_DIR")" ] || fail "CLUSTER_DIR $CLUSTER_DIR is not empty"
	export CLUSTER_DIR KUBECONFIG=$CLUSTER_DIR/kubeconfig KUBECACHEDIR=$CLUSTER_DIR/cache
	(
		echo $BASHPID >"$cgroup/cgroup.procs"
		exec setpriv --pdeathsig KILL unshare --cgroup --mount --net --uts --ipc --pid --kill-child \
			"$self" init-cluster "$cgroup" "$@"
	)
}

# init_cluster CGROUP COMMAND... is the first process of the cluster's namespaces.
init_cluster() {
	local caller_dir=$PWD no_proxies='unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY' n starts=()
	$no_proxies
	cd "$CLUSTER_DIR"
	mkdir log
	isolate_cluster "$1"
	start_servers
	start_control_plane
	for n in 1 2 3; do
		start_machine $n &
		starts+=($!)
	done
	for n in "${starts[@]}"; do wait "$n"; done
	await getent hosts kubernetes.default.svc
	await curl -fsS --max-time 2 --cacert api.crt "https://$api_service/readyz"
	await create_bucket
	{
		echo "$no_proxies"
		for n in PATH CLUSTER_DIR KUBECONFIG KUBECACHEDIR; do printf 'export %s=%q\n' $n "${!n}"; done
	} >env
	cd "$caller_dir"
	"${@:2}"
}

# isolate_cluster hides the host's processes, control groups and run-time files, and creates the network.
isolate_cluster() {
	local host_pid dir n
	read -r host_pid _ </proc/self/stat # /proc is still the host's
	echo "$host_pid" >pid
	mount -t proc proc /proc
	mount --bind "$1" /sys/fs/cgroup
	printf 'nameserver %s\nsearch svc.cluster.local cluster.local\noptions ndots:5\n' $control >resolv.conf
	for dir in /run /var/lib; do mount -t tmpfs tmpfs $dir; done
	[ -e /etc/resolv.conf ] || install -D /dev/null "$(realpath -m /etc/resolv.conf)" # often a link into /run
	mount --bind resolv.conf /etc/resolv.conf
	mount --mkdir --bind "$CLUSTER_DIR" $state
	hostname control

	sysctl -qe net.ipv4.ip_forward=0 net.bridge.bridge-nf-call-iptables=0
	ip link set lo up
	ip link add lan up address "$(mac 254)" type bridge
	ip address add $control/24 dev lan
	ip route add $services dev lan
	for n in "${!zones[@]}"; do route_to_machine "$n" lan | ip -batch -; done
}

mac() { printf '02:00:00:00:00:%02x' "$1"; }

# route_to_machine N DEVICE prints the commands for ip that lead to a machine and its pods. The neighbour entry is
# permanent, because a failed ARP request would tell the sender that the machine is down.
route_to_machine() {
	echo "neighbour add $lan.$1 lladdr $(mac "$1") dev $2"
	echo "route add $pods.$1.0/24 via $lan.$1"
}

# certificate NAME ALT_NAMES writes NAME.key and the self-signed NAME.crt.
certificate() {
	openssl req -x509 -newkey rsa:2048 -nodes -keyout "$1.key" -out "$1.crt" -subj "/CN=$1.test" \
		-addext "subjectAltName=$2" 2>>log/openssl.log
}

# start_servers starts the image registry and the S3 server.
start_servers() {
	cat >registry.yaml <<-END
		version: 0.1
		http: {addr: "$control:5000"}
		storage: {filesystem: {rootdirectory: $state/registry}}
	END
	daemon registry docker-registry serve registry.yaml

	certificate s3 DNS:s3.test
	mkdir s3
	cat >s3.json <<-END
		{"identities": [{"name": "test", "actions": ["Admin", "Read", "Write", "List"],
		"credentials": [{"accessKey": "$s3_key", "secretKey": "$s3_secret"}]}]}
	END
	# SeaweedFS gets a private /tmp, where it creates sockets with fixed names.
	daemon s3 unshare --mount --wd $state sh -c 'mount -t tmpfs tmpfs /tmp && exec "$@"' - \
		weed server -ip $control -dir s3 -master.telemetry=false -master.volumeSizeLimitMB 256 -volume.max 64 \
		-volume.minFreeSpace 0 -s3 -s3.config s3.json -s3.key.file s3.key -s3.cert.file s3.crt
}

create_bucket() {
	echo 's3.bucket.create -name backups' | timeout 10 weed shell -master $control:9333 &&
		curl -sS --cacert s3.crt https://s3.test:8333 | grep AccessDenied
}

# push_pause_image builds the image that holds a pod's namespaces from the host's sleep. The process ignores SIGCHLD,
# so that the kernel reaps the orphans of a pod that shares its PID namespace.
push_pause_image() {
	local buildah=(buildah --storage-driver vfs) programs=(/usr/bin/env /usr/bin/sleep) container
	container=$("${buildah[@]}" from scratch)
	ldd "${programs[@]}" | grep -o '/[^ :]*' | sort -u |
		xargs cp --parents --dereference --target-directory "$("${buildah[@]}" mount "$container")"
	"${buildah[@]}" config --cmd '/usr/bin/env --ignore-signal=CHLD /usr/bin/sleep infinity' "$container"
	await "${buildah[@]}" commit --tls-verify=false "$container" docker://$control:5000/pause:1
}

start_control_plane() {
	certificate api "IP:$control,IP:$api_service,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc.cluster.local"
	echo admin-token,admin,admin,system:masters >tokens
	install -m 600 /dev/stdin kubeconfig <<-END
		current-context: test
		contexts: [{name: test, context: {cluster: test, user: admin}}]
		clusters: [{name: test, cluster: {server: "https://$control:6443", certificate-authority: api.crt}}]
		users: [{name: admin, user: {token: admin-token}}]
	END
	daemon etcd etcd --data-dir /var/lib/etcd
	push_pause_image
	start_apiserver
	daemon controller-manager kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
		--root-ca-file api.crt --flex-volume-plugin-dir /run/plugins
	daemon scheduler kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
	start_proxy control $control # it waits 30 s for a node of this name, and then works without one
	cat >Corefile <<-END
		cluster.local in-addr.arpa {
			kubernetes {
				kubeconfig kubeconfig test
				ttl 1
			}
		}
		registry.test s3.test {
			hosts /dev/null {
				$control registry.test s3.test
			}
		}
		. {
			template ANY ANY {
				rcode NXDOMAIN
			}
		}
	END
	daemon coredns coredns
	kubectl create -f - >/dev/null <<-END
		apiVersion: storage.k8s.io/v1
		kind: StorageClass
		metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
		provisioner: kubernetes.io/no-provisioner
		volumeBindingMode: WaitForFirstConsumer
		allowVolumeExpansion: true
	END
}

start_apiserver() {
	[ ! -e apiserver.pid ] || fail "the API server is already running"
	daemon apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $control \
		--tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens --authorization-mode RBAC \
		--service-account-issuer https://kubernetes.default.svc --service-account-key-file api.key \
		--service-account-signing-key-file api.key --service-cluster-ip-range $services \
		--kubelet-preferred-address-types InternalIP
	echo $! >apiserver.pid
	disown
	await curl -fsS --max-time 5 --cacert api.crt https://$control:6443/readyz
}

stop_apiserver() {
	[ -e apiserver.pid ] || fail "the API server is not running"
	kill -KILL "$(<apiserver.pid)"
	await test ! -e "/proc/$(<apiserver.pid)"
	rm apiserver.pid
}

# start_proxy NAME ADDRESS starts kube-proxy. The size of the conntrack table belongs to the host, so it is not set.
start_proxy() {
	daemon "$1-proxy" kube-proxy --kubeconfig kubeconfig --bind-address "$2" --conntrack-max-per-core 0
}

start_machine() {
	local n=$1 name=m$1 peer
	mkdir "/sys/fs/cgroup/$name" 2>/dev/null || fail "machine $n is already running"
	[ -d "$name" ] || create_disk "$n"
	ip netns add "$name"
	ip link add "$name" up master lan type veth peer name eth0 address "$(mac "$n")" netns "$name"
	ip -netns "$name" -batch - <<-END
		link set lo up
		link set eth0 up
		address add $lan.$n/24 dev eth0
		neighbour add $control lladdr $(mac 254) dev eth0
		route add default via $control
		route add blackhole $pods.$n.0/24
		$(for peer in "${!zones[@]}"; do ((peer == n)) || route_to_machine "$peer" eth0; done)
	END
	cat /proc/sys/kernel/random/uuid >"$name/boot_id"
	daemon "$name" "$self" machine "$n" exec \
		unshare --cgroup --mount --uts --ipc --pid --fork --mount-proc "$self" init-machine "$n"
	await is_ready "$n"
}

# is_ready reports whether a machine routes Services and its node is ready. The boot ID excludes a stale status.
is_ready() {
	local status='{.status.nodeInfo.bootID} {.status.conditions[?(@.type=="Ready")].status}'
	curl -fsS --max-time 2 "http://$lan.$1:10256/livez" &&
		kubectl get node "m$1" -o "jsonpath=$status" | grep -x "$(<"m$1/boot_id") True"
}

# create_disk creates the files of a new machine, and its PersistentVolumes.
create_disk() {
	local name=m$1 volume
	mkdir -p "$name"/{cni,lib/volumes,log}
	cat >"$name/cni/pods.conflist" <<-END
		{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp",
		"ipam": {"type": "host-local", "subnet": "$pods.$1.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
	END
	cat >"$name/containerd.toml" <<-END
		version = 2
		disabled_plugins = ["io.containerd.internal.v1.opt"]
		[plugins."io.containerd.grpc.v1.cri"]
		sandbox_image = "registry.test:5000/pause:1"
		disable_cgroup = true
		disable_apparmor = true
		restrict_oom_score_adj = true
		cni = {bin_dir = "/usr/lib/cni", conf_dir = "$CLUSTER_DIR/$name/cni"}
		registry.mirrors."registry.test:5000".endpoint = ["http://registry.test:5000"]
	END
	for volume in $(seq -f "$name-%g" $volumes_per_machine); do
		mkdir "$name/lib/volumes/$volume"
		cat <<-END
			---
			{apiVersion: v1, kind: PersistentVolume, metadata: {name: $volume}, spec: {storageClassName: local,
			local: {path: /var/lib/volumes/$volume}, capacity: {storage: 100Gi}, accessModes: [ReadWriteOnce],
			nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions:
			[{key: kubernetes.io/hostname, operator: In, values: [$name]}]}]}}}}
		END
	done | kubectl create --validate=false -f - >/dev/null
}

# init_machine is the first process of a machine's namespaces.
init_machine() {
	local n=$1 name=m$1 dir parameter
	cd "$CLUSTER_DIR"
	hostname "$name"
	sysctl -q net.ipv4.ip_forward=1
	mount --bind "/sys/fs/cgroup/$name" /sys/fs/cgroup
	mount -t tmpfs tmpfs /run
	[ -e /etc/resolv.conf ] || install -D resolv.conf "$(realpath -m /etc/resolv.conf)"
	for dir in lib log; do mount --bind "$name/$dir" /var/$dir; done
	# The kubelet insists on setting some parameters of the host's kernel, so it gets copies.
	for dir in /proc/sys/{vm,kernel}; do mount --bind -o ro "$dir" "$dir"; done
	for parameter in /proc/sys/{vm/{overcommit_memory,panic_on_oom},kernel/{panic,panic_on_oops,keys/root_max*}}; do
		cat "$parameter" >"/run/${parameter##*/}"
		mount --bind "/run/${parameter##*/}" "$parameter"
	done
	mount --bind "$name/boot_id" /proc/sys/kernel/random/boot_id
	mount --make-rshared /

	daemon "$name-containerd" containerd --config "$name/containerd.toml"
	await ctr version
	daemon "$name-kubelet" kubelet --kubeconfig kubeconfig --node-ip "$lan.$n" \
		--node-labels "topology.kubernetes.io/zone=${zones[n]}" --cluster-dns $control --cluster-domain cluster.local \
		--resolv-conf= --cgroups-per-qos=false --enforce-node-allocatable= --feature-gates KubeletInUserNamespace=true \
		--fail-swap-on=false --eviction-hard= --image-gc-high-threshold 100 --local-storage-capacity-isolation=false \
		--volume-plugin-dir /run/plugins
	await kubectl get node "$name"
	start_proxy "$name" "$lan.$n"
	wait
}

machine() {
	[[ ${1-} == [1-4] && $# -ge 2 ]] || usage
	local name=m$1
	[[ $2 == start || -d /sys/fs/cgroup/$name ]] || fail "machine $1 is not running"
	case $2 in
	start) cd "$CLUSTER_DIR" && start_machine "$1" ;;
	cut) ip link set "$name" nomaster ;;
	mend) ip link set "$name" master lan ;;
	kill)
		ip link set "$name" nomaster
		remove_cgroup "/sys/fs/cgroup/$name"
		ip link delete "$name"
		ip netns delete "$name"
		;;
	exec)
		(($# > 2)) || usage
		echo $$ >"/sys/fs/cgroup/$name/cgroup.procs"
		exec nsenter --net="/run/netns/$name" "${@:3}"
		;;
	*) usage ;;
	esac
}

main() {
	case ${1-} in
	init-*) (($$ == 1)) || usage ;;
	machine | apiserver) [ "${CLUSTER_DIR-}" -ef $state ] || fail "$1 works only inside the COMMAND of run" ;;
	esac
	case ${1-}:${2-} in
	run:?*) run "${@:2}" ;;
	machine:*) machine "${@:2}" ;;
	apiserver:start | apiserver:stop) cd "$CLUSTER_DIR" && "$2_apiserver" ;;
	init-cluster:*) init_cluster "${@:2}" ;;
	init-machine:*) init_machine "$2" ;;
	*) usage ;;
	esac
	exit
}

main "$@"
