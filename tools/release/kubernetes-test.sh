#!/usr/bin/env bash
# Builds a release and its images, and tests the Helm chart in the cluster of kubernetes.sh. The arguments are passed to
# the test, as in -test.run TestKubernetes/postgres/drain.
set -euo pipefail
cd "$(dirname "$0")/../.."
PATH=/opt/kubernetes/bin:$PATH

skip() { echo "SKIPPED the test on Kubernetes: $1"; exit 0; }
for program in buildah containerd coredns docker-registry etcd etcdctl helm kubelet mmdebstrap weed; do
	command -v $program >/dev/null || skip "requires $program; run .ci/install soak"
done
[ "$(id -u)" = 0 ] || skip "requires root to create namespaces"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
go build -C tools/release -trimpath -buildvcs=false -o "$work/release" .
go test -C tools/release -trimpath -c -o "$work/test" .
"$work/release" -arch "$(go env GOHOSTARCH)" -out "$work/files" >/dev/null
for database in postgres valkey; do
	tools/release/kubernetes-image.sh $database "$work/files" "$work/$database.tar"
done

cd tools/release
./kubernetes.sh run "$work/test" -test.v -test.timeout 90m -test.run TestKubernetes \
	-postgres-image "$work/postgres.tar" -valkey-image "$work/valkey.tar" -plain-image "$work"/files/*.image.tar "$@"
