package main

import (
	"strings"
	"testing"
)

// testLostStores loses the store of the only pod, and later those of four. The clients keep their first connection
// settings, and all their rows are younger than the snapshot.
func testLostStores(t *testing.T, page unusedBlocks) {
	s := newShop(t, page)
	s.run(s.block(page, "helm install shop") + " --set replicas=1,separateMachines=false")
	s.createTable()
	s.run(s.block(page, "snapshot keygen"))
	s.awaitSnapshot("shop-0")
	s.run("kubectl exec shop-0 -- sh -c 'cat " + snapshotDir + "/*.snap.age' >first.snap")
	const inside = "kubectl exec shop-0 -c postgres -- "
	s.wantRefusal(inside+"sh -c 'ls /var/lib/cairn-data/cairn-snapshots/*.age'", "No such file")
	s.wantRefusal(inside+"mv /var/lib/cairn-data/{cairn-snapshots,other}", "busy")
	s.runCases(t, []faultCase{
		{name: "only store lost", run: s.loseOnlyStore},
		{name: "four pods", run: func() { s.run(upgrade("shop", "replicas=4")) }},
		{name: "all stores lost", run: s.loseAllStores},
	})
}

const snapshotDir = "/var/lib/cairn-snapshots"

func (n *namespace) awaitSnapshot(pod string) {
	await(n.t, func() error { return checkOutput(n.shell("kubectl exec "+pod+" -- ls "+snapshotDir), ".snap.age") })
}

func (s *shop) loseOnlyStore() {
	s.run("kubectl delete --wait=false pvc/store-shop-0; kubectl delete pod shop-0")
	s.wantRefusal(upgrade("shop", "zones=true"), "all stores of cluster .* are lost: .* set restore.snapshotKey")
	s.run("kubectl create secret generic wrong --from-literal snapshot.key=garbage")
	s.wantRefusal(upgrade("shop", "restore.snapshotKey=wrong"), "restore.snapshotKey: shop-0: .*--identity")
	s.restoreSnapshot()
}

// loseAllStores stops the machines without any warning. The last pod restores the first snapshot, which knows only one
// pod and one copy. The copy of that pod is stale.
func (s *shop) loseAllStores() {
	s.run("kubectl exec -i shop-3 -- sh -c 'cat >" + snapshotDir + "/cairn-99990101T000000Z.snap.age' <first.snap")
	machine := machineOf(s.primary())
	s.afterFailover(machine + " kill")
	s.awaitWrites(0)
	s.run(`for n in 1 2 3; do [ "kubernetes.sh machine $n" = "` + machine + `" ] || kubernetes.sh machine $n kill; done
		kubectl delete --wait=false pvc/store-shop-{0,1,2,3}
		kubectl delete pods --all --force
		for n in 1 2 3; do kubernetes.sh machine $n start; done`)
	s.restoreSnapshot()
	s.awaitStandbys()
}

func (s *shop) restoreSnapshot() {
	s.run(s.block(s.page, "restore.snapshotKey=shop-snapshot"))
	for _, p := range s.pods("shop") {
		files := s.run("kubectl exec " + p.Name + " -c postgres -- ls /var/lib/cairn-data")
		if strings.Contains(files, "postgres.set-aside") {
			s.t.Errorf("%s has set its database aside instead of offering it:\n%s", p.Name, files)
		}
	}
}
