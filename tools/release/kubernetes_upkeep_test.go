package main

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

// newShop returns a namespace for a release whose objects have the names of the page's first one.
func newShop(t *testing.T, page unusedBlocks) *shop {
	tag := pushImages(t, "cairn-postgres", *postgresImage, map[string]tree{})
	return &shop{namespace: newNamespace(t, tag), page: page}
}

func (s *shop) createTable() {
	s.reloadSecret()
	await(s.t, func() error { return s.exec("DATABASE_URL", "create table rows (id bigint primary key)") })
}

// runCases stops at the first case that fails.
func (s *shop) runCases(t *testing.T, cases []faultCase) {
	for _, c := range cases {
		if !t.Run(c.name, func(t *testing.T) { s.measure(t, c) }) {
			break
		}
	}
	t.Logf("\n| fault | writes | lost | on a former primary | longest pause |\n%s", strings.Join(s.table, "\n"))
}

// awaitProblem waits until cairn status prints a text, and logs that status.
func (s *shop) awaitProblem(text string) {
	s.t.Helper()
	const status = "kubectl exec shop-0 -- cairn status 2>&1 || true"
	await(s.t, func() error { return checkOutput(s.shell(status), text) })
	s.t.Log(s.run(status))
}

// testGrowingRelease begins with one pod, and with other names and another security context than the defaults.
func testGrowingRelease(t *testing.T, page unusedBlocks) {
	s := newShop(t, page)
	t.Log(s.run(s.block(page, "helm install trial") + " --set fullnameOverride=shop,commonLabels.team=sales" +
		",podSecurityContext.fsGroupChangePolicy=Always,podSecurityContext.fsGroup=2000"))
	s.createTable()
	s.wantRefusal(upgrade("trial", "fullnameOverride=other"), "the name shop cannot change")
	if got := s.run("kubectl get pod,service,secret,configmap -l team!=sales -o name"); strings.Contains(got, "/shop") {
		t.Errorf("got objects without commonLabels:\n%s", got)
	}
	s.runCases(t, []faultCase{
		{name: "fsGroup again", run: s.applyFSGroupAgain},
		{name: "three pods", run: s.growToThreePods},
		{name: "killed machine", run: s.killMachine},
		{name: "deleted objects", run: s.deleteObjects},
		{name: "errors of the sidecar", run: s.breakSidecar},
	})
}

// applyFSGroupAgain replaces the only pod. A file outside the agent's directory shows what the kubelet has done.
func (s *shop) applyFSGroupAgain() {
	const inside = "kubectl exec shop-0 -c postgres -- "
	s.run(inside + "install -m 600 /dev/null /var/lib/cairn-data/private")
	s.run(upgrade("trial", "podLabels.tier=database"))
	must(s.t, checkOutput(s.shell(inside+"stat -c %a /var/lib/cairn-data/private"), "660"))
	await(s.t, func() error {
		return checkOutput(s.shell(s.block(s.page, "kubectl logs shop-0 -c postgres")), "ready to accept connections")
	})
}

func (s *shop) growToThreePods() {
	uid := s.uids("shop")
	s.run(s.block(s.page, "helm upgrade trial"))
	if !strings.HasPrefix(s.uids("shop"), uid) {
		s.t.Error("the growth has replaced the first pod")
	}
	s.awaitStandbys()
}

// awaitStandbys waits until the Service of the standbys has two endpoints.
func (s *shop) awaitStandbys() {
	await(s.t, func() error {
		const list = "kubectl get endpointslices -l kubernetes.io/service-name=shop-ro -o "
		return checkOutput(s.shell(list+"'jsonpath={.items[*].endpoints[*].addresses}' | wc -w"), "2")
	})
}

func (s *shop) deleteObjects() {
	const objects = " secret/shop-{app,secrets,join} configmap/shop{,-state} service/shop-{rw,ro,nodes}"
	// Of the state, only the first lines with the ID of the cluster must stay the same.
	const describe = "kubectl get" + objects + ` -o json | jq -S '.items[] | [.metadata.labels, .metadata.annotations,
		.spec, (.data // {} | with_entries(select(.key == "state.yaml").value |= split("\n")[:3]))]'`
	primary := s.primary().Name
	before := s.run(describe)
	s.run("kubectl delete" + objects)
	s.run("kubectl label pods -l cairndb.github.io/release=shop cairndb.github.io/role-")
	await(s.t, func() error { return checkOutput(s.shell(describe), before) })
	s.awaitStandbys()

	s.run(`kubectl patch service shop-rw -p '{"spec": {"selector": {"other": "label"}}}'`)
	s.run(`kubectl patch secret shop-app -p '{"data": {"PGPASSWORD": null}}'`)
	await(s.t, func() error { return checkOutput(s.shell(describe), before) })
	if s.primary().Name != primary {
		s.t.Error("the loss of the objects has changed the primary")
	}
	// Helm must still own the fields of the new objects.
	uids := s.uids("shop")
	s.run(upgrade("trial", "service.type=NodePort,storage.data=50Gi"))
	s.wantSizes("50Gi", uids)
}

// wantSizes checks the claims of the data and their template, and that the pods are still the given ones.
func (s *shop) wantSizes(size, uids string) {
	s.t.Helper()
	const request = ".spec.resources.requests.storage}'"
	got := s.run("kubectl get pvc data-shop-{0,1,2} -o 'jsonpath={.items[*]"+request) + " " +
		s.run("kubectl get statefulset shop -o 'jsonpath={.spec.volumeClaimTemplates[0]"+request)
	if want := strings.TrimSpace(strings.Repeat(size+" ", 4)); got != want || s.uids("shop") != uids {
		s.t.Errorf("got the sizes %s, want %s with the same pods", got, want)
	}
}

func (s *shop) breakSidecar() {
	s.run("kubectl delete rolebinding shop")
	s.awaitProblem("is forbidden")
	const parameter = "cluster.groups.pg.settings.parameters.work_mem="
	s.wantRefusal(upgrade("trial", parameter+"plenty"), "cairn-kube: .*work_mem")
	s.awaitProblem("work_mem")
	s.run(upgrade("trial", parameter+"null"))
}

// testAppliedRelease uses the chart through kubectl apply, which runs no hooks.
func testAppliedRelease(t *testing.T, page unusedBlocks) {
	s := newShop(t, page)
	apply := func(replicas int, size string) string {
		values := fmt.Appendf(nil, "{replicas: %d, storage: {data: %s}}", replicas, size)
		must(s.t, os.WriteFile(s.dir+"/shop.yaml", values, 0o644))
		return strings.Replace(s.block(page, "helm template"), "--values", "--values test.yaml --values", 1)
	}
	s.run(apply(3, "20Gi"))
	s.createTable()
	uids := s.uids("shop")
	s.runCases(t, []faultCase{
		{name: "larger volumes", run: func() {
			s.wantRefusal(apply(3, "50Gi"), "updates to statefulset spec")
			s.wantSizes("50Gi", uids)
			s.run(apply(3, "50Gi"))
		}},
		{name: "too few pods", run: func() {
			s.run(strings.Replace(apply(1, "50Gi"), "condition=complete", "condition=failed", 1))
			s.awaitProblem("has refused the values")
			s.run(apply(3, "50Gi"))
			s.wantSizes("50Gi", uids)
		}},
	})
}
