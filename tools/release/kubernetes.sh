#!/usr/bin/env bash
# Usage: tools/release/kubernetes.sh IMAGE.tar
#
# Runs deploy/kubernetes/postgres on a real Kubernetes of one node, in namespaces that end with the test. IMAGE.tar is
# the output of docker save for deploy/postgres-image. The test downloads nothing.
#
# It needs root, Debian's containerd, runc, containernetworking-plugins, iptables, conntrack, etcd-server, buildah and
# postgresql-client, and conda-forge's kubernetes and coredns.
set -euo pipefail
archive=$(realpath "$1")

if [ $$ != 1 ]; then
	work=$(mktemp -d)
	group=$(mktemp -d -p "$(findmnt --first-only --noheadings --types=cgroup2 --output=TARGET)" cairn-test-XXXX)
	trap 'find "$group" -type d -delete; rm -rf "$work"' EXIT
	(
		echo $BASHPID >"$group/cgroup.procs"
		exec unshare --cgroup --mount --net --uts --ipc --pid --kill-child --mount-proc "$0" "$archive" "$work" "$group"
	)
	exit
fi

manifests=$(realpath "$(dirname "$0")/../../deploy/kubernetes/postgres") work=$2 group=$3 address=192.0.2.1
cd "$work"
export KUBECONFIG=$work/kubeconfig HOME=$work PGUSER=postgres PGPASSWORD=superuser-password PGCONNECT_TIMEOUT=2
unset {http,https}_proxy {HTTP,HTTPS}_PROXY

fail() {
	tail -n 8 ./*.log /var/log/pods/*/*/*.log || true
	kubectl get pods,events || true
	echo "FAILED: $*" >&2
	exit 1
}

# await repeats a command until it succeeds.
await() {
	local deadline=$((SECONDS + 400))
	until "$@" >await.log 2>&1; do
		((SECONDS < deadline)) || fail "$*"
		sleep 0.5
	done
}

daemon() { "$@" >"$1.log" 2>&1 & }

# isolate keeps Kubernetes from changing this machine's files, control groups and kernel parameters.
isolate() {
	mount --bind "$group" /sys/fs/cgroup
	for dir in /run /var/lib /var/log; do mount -t tmpfs tmpfs $dir; done
	for dir in /proc/sys/{vm,kernel}; do mount --bind -o ro "$dir" "$dir"; done
	for parameter in /proc/sys/{vm/{overcommit_memory,panic_on_oom},kernel/{panic,panic_on_oops,keys/root_max*}}; do
		cat "$parameter" >"${parameter##*/}" # the kubelet insists on setting these, so it gets copies
		mount --bind "${parameter##*/}" "$parameter"
	done
	mount --make-rshared /
	hostname node
	ip link set lo up
	ip link add pods up type bridge
	ip address add $address/24 dev pods
	ip route add default dev pods
}

start_containerd() {
	mkdir cni
	cat >cni/pods.conflist <<-END
		{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods",
		"isDefaultGateway": true, "ipam": {"type": "host-local", "subnet": "192.0.2.0/24"}}]}
	END
	cat >containerd.toml <<-END
		version = 2
		root = "$work/containerd"
		disabled_plugins = ["io.containerd.internal.v1.opt"]
		[plugins."io.containerd.grpc.v1.cri"]
		sandbox_image = "localhost/pause:1"
		disable_cgroup = true
		disable_apparmor = true
		restrict_oom_score_adj = true
		cni = {bin_dir = "/usr/lib/cni", conf_dir = "$work/cni"}
	END
	daemon containerd --config containerd.toml
	# Each pod needs a container that only waits.
	local container version
	version=$(sed -n 's/.*&image cairn-postgres://p' "$manifests/postgres.yaml")
	container=$(buildah from --quiet "docker-archive:$archive")
	buildah commit --quiet "$container" "docker-archive:postgres.tar:registry.invalid/cairn-postgres:$version"
	buildah config --cmd 'sleep infinity' "$container"
	buildah commit --quiet "$container" docker-archive:pause.tar:localhost/pause:1
	for image in postgres pause; do await ctr --namespace k8s.io images import $image.tar; done
}

start_kubernetes() {
	openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=kubernetes \
		-addext "subjectAltName=IP:$address,DNS:kubernetes.default.svc" 2>openssl.log
	echo admin-token,admin,admin,system:masters >tokens
	cat >kubeconfig <<-END
		current-context: test
		contexts: [{name: test, context: {cluster: test, user: admin}}]
		clusters: [{name: test, cluster: {server: "https://$address:6443", certificate-authority: $work/cert}}]
		users: [{name: admin, user: {token: admin-token}}]
	END
	daemon etcd --data-dir /var/lib/etcd
	daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $address \
		--tls-cert-file cert --tls-private-key-file key --token-auth-file tokens --authorization-mode RBAC \
		--service-account-issuer test --service-account-key-file key --service-account-signing-key-file key \
		--service-cluster-ip-range 198.51.100.0/24 --kubelet-preferred-address-types InternalIP
	await kubectl get --raw /readyz
	daemon kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --root-ca-file cert \
		--flex-volume-plugin-dir /run/plugins
	daemon kube-scheduler --kubeconfig kubeconfig --leader-elect=false
	daemon kubelet --kubeconfig kubeconfig --root-dir "$work/kubelet" --node-ip $address --cluster-dns $address \
		--cluster-domain cluster.local --resolv-conf= --cgroups-per-qos=false --enforce-node-allocatable= \
		--feature-gates KubeletInUserNamespace=true --fail-swap-on=false --eviction-hard= \
		--image-gc-high-threshold 100 --local-storage-capacity-isolation=false --volume-plugin-dir /run/plugins
	await kubectl wait node/node --for condition=Ready
	daemon kube-proxy --kubeconfig kubeconfig --conntrack-max-per-core 0
	printf '. {\n kubernetes cluster.local {\n kubeconfig kubeconfig test\n }\n}\n' >Corefile
	daemon coredns
}

# deploy applies the example. It removes only what keeps three pods from fitting on one small machine.
deploy() {
	for volume in volume-{1..6}; do
		mkdir "$volume"
		kubectl create -f - <<-END
			---
			{apiVersion: v1, kind: PersistentVolume, metadata: {name: $volume}, spec: {local: {path: $work/$volume},
			capacity: {storage: 20Gi}, accessModes: [ReadWriteOnce], nodeAffinity: {required: {nodeSelectorTerms:
			[{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}
		END
	done
	cp -r "$manifests" example
	echo 'patches: [{target: {kind: StatefulSet}, path: fit.yaml}]' >>example/kustomization.yaml
	printf -- '- {op: remove, path: /spec/template/spec/%s}\n' affinity containers/{0,1}/resources >example/fit.yaml
	kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
	local token
	token=$(chroot "$(buildah mount "$(buildah containers --quiet)")" cairn token create --bootstrap)
	kubectl create secret generic postgres --from-literal "token=$token" \
		--from-literal agent=agent-password --from-literal superuser=$PGPASSWORD
	kubectl apply -k example
	await cairn shard-group create pg --storage postgres
	PGHOST=$(kubectl get service postgres -o 'jsonpath={.spec.clusterIP}') && export PGHOST
}

cairn() { kubectl exec postgres-0 -c cairn -- cairn "$@"; }
primary() { psql -Atc "select current_setting('listen_addresses') where not pg_is_in_recovery()" | grep .; }
is_healthy() { [ "$(cairn shard show pg/0 | grep -c 'standby  *streaming')" = 2 ]; }
leads_instead_of() { primary | grep -vx "$1"; }

# survive NAME COMMAND... commits a row, and runs a command with the name of the primary's pod as its last argument.
# The Service must then lead to another primary that has the row.
survive() {
	await is_healthy
	psql -qc "insert into events values ('$1')"
	local former began=$SECONDS
	former=$(primary)
	"${@:2}" "$former"
	await leads_instead_of "$former"
	psql -Atc 'table events' | grep -qx "$1" || fail "$1: a commit is lost"
	echo "ok: $1: the Service went from $former to $(primary) in $((SECONDS - began)) s"
}

switch_over() { await cairn shard transfer pg/0 --to "postgres-$(((${1#postgres-} + 1) % 3))"; }

# signal_pod SIGNAL POD signals all processes of a pod at once.
signal_pod() { kill "-$1" $(pgrep --nslist uts --ns "$(pgrep --oldest -f -- "--name=$2")") 2>/dev/null || true; }

check_superuser() {
	run() { psql -qAt -c 'create temp table t (line text)' -c "copy t from program '$1 2>&1; true'" -c 'table t'; }
	expect() { [[ $(run "$1") == *$2* ]] || fail "a superuser ran $1, and got: $(run "$1")"; }
	expect 'id -un' postgres
	for secret in /data /account /var/run/secrets; do expect "ls $secret" 'No such file'; done
	expect 'cat /proc/*/environ | grep -q CAIRN_TOKEN || echo absent' absent
	expect 'cairn token create --host 127.0.0.1:7400' TLS
	echo "ok: a superuser finds no credentials"
}

isolate
start_containerd >/dev/null
start_kubernetes
deploy
await psql -c 'create table if not exists events (name text)'
psql -Atc 'select version()' -c 'show shared_preload_libraries'
[ "$(psql -Atc "select count(*) from pg_settings where name = 'cairn.shard'")" = 1 ] || fail "the module is missing"
check_superuser
survive switchover switch_over
survive deletion kubectl delete pod --wait=false
survive crash signal_pod KILL
await is_healthy
frozen=$(primary)
survive freeze signal_pod STOP
signal_pod CONT "$frozen"
await is_healthy
kubectl rollout restart statefulset/postgres
kubectl rollout status statefulset/postgres --timeout 10m >rollout.log || fail "the rolling restart"
await is_healthy
[ "$(psql -Atc 'select count(*) from events')" = 4 ] || fail "the rolling restart has lost a commit"
echo "ok: rolling restart"
cairn shard show pg/0
