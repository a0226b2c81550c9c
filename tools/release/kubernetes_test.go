package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	core "k8s.io/api/core/v1"
)

var (
	postgresImage = flag.String("postgres-image", "", "run the chart with PostgreSQL from the image in `FILE`")
	valkeyImage   = flag.String("valkey-image", "", "run the chart with Valkey from the image in `FILE`")
	plainImage    = flag.String("plain-image", "", "run the chart without PostgreSQL from the image in `FILE`")
)

// TestKubernetes runs the chart, and every command of its page, in the cluster of kubernetes.sh.
func TestKubernetes(t *testing.T) {
	if *postgresImage+*valkeyImage == "" || os.Getenv("CLUSTER_DIR") == "" {
		t.Skip("run make test-packages SUITE=kubernetes")
	}
	page := readPage(t)
	t.Run("postgres", func(t *testing.T) { testPostgresRelease(t, page) })
	t.Run("growing", func(t *testing.T) { testGrowingRelease(t, page) })
	t.Run("snapshots", func(t *testing.T) { testLostStores(t, page) })
	t.Run("applied", func(t *testing.T) { testAppliedRelease(t, page) })
	t.Run("valkey", func(t *testing.T) { testValkeyRelease(t, page) })
	t.Run("plain", func(t *testing.T) { testPlainRelease(t, page) })
	for block, unused := range page {
		if unused && !t.Failed() && !strings.Contains(flag.Lookup("test.run").Value.String(), "/") {
			t.Errorf("no test has run this block of %s:\n%s", kubernetesPage, block)
		}
	}
}

// shop is the release of the page, with PostgreSQL.
type shop struct {
	*namespace
	page       unusedBlocks
	connection atomic.Pointer[pgx.ConnConfig] // through the Service
	history    *history                       // of the running case
	kept       []write                        // of all earlier cases, which must stay in the database
	table      []string
}

// faultCase is one row of the table.
type faultCase struct {
	name string
	run  func()
	// pinned adds a client on the machine of each pod, which writes to that pod.
	pinned bool
	// withoutService measures the pause of all clients, because the Service cannot follow the primary.
	withoutService bool
	// mayLose excuses the loss of the writes that ended after this time. The case sets it.
	mayLose *time.Time
}

func testPostgresRelease(t *testing.T, page unusedBlocks) {
	broken := tree{"usr/lib/postgresql/17/bin/postgres": {Data: []byte("#!/bin/sh\nexit 1\n"), Mode: 0o755}}
	tag := pushImages(t, "cairn-postgres", *postgresImage, map[string]tree{"bad": broken})
	s := &shop{namespace: newNamespace(t, tag), page: page}
	s.install()
	var archived time.Time
	s.runCases(t, []faultCase{
		{name: "drain", run: s.drain, pinned: true},
		{name: "killed machine", run: s.killMachine},
		{name: "cut link", run: s.cutLink, pinned: true},
		{name: "stopped API server", run: s.stopAPIServer},
		{name: "cut link without API server", run: s.cutLinkWithoutAPIServer, pinned: true, withoutService: true},
		{name: "lost data", run: func() { s.loseVolumes("data") }},
		{name: "lost WAL", run: func() { s.loseVolumes("wal") }},
		{name: "lost store", run: func() { s.loseVolumes("store") }},
		{name: "lost pod", run: func() { s.loseVolumes("data", "wal", "store") }},
		{name: "scaling", run: s.scale},
		{name: "bad value", run: s.changeValues},
		{name: "larger volumes", run: s.growVolumes},
		{name: "bad image and rollback", run: s.rollBackBadImage},
		{name: "new image", run: s.upgradeImage},
		{name: "reinstall", run: s.reinstall},
		{name: "all volumes lost", run: func() { s.loseAllVolumes(&archived) }, mayLose: &archived},
	})
	if !t.Failed() && t.Run("clone", s.clone) {
		t.Run("lost namespace", s.loseNamespace)
	}
}

func (s *shop) install() {
	began := time.Now()
	notes := s.run(s.block(s.page, "helm install shop"))
	s.t.Logf("helm install took %s, and printed:\n%s", time.Since(began).Round(time.Second), notes)
	// The command has promised all of this, so nothing here waits.
	must(s.t, checkOutput(s.shell("kubectl exec shop-0 -- cairn shard backup ls pg"), "full"))
	s.reloadSecret()
	must(s.t, s.exec("DATABASE_URL", "create table rows (id bigint primary key)"))
	s.run(s.block(s.page, ">shop.passphrase"))
	must(s.t, checkOutput(s.shell(s.block(s.page, "kind: Pod")), "SSL connection"))
	s.t.Log(s.run(s.block(s.page, "cairn status")))
	for _, zone := range []string{"zone=a", "zone=b", "zone=c"} {
		must(s.t, checkOutput(s.shell("kubectl exec shop-0 -- cairn node ls"), zone))
	}
	await(s.t, func() error { return s.exec("STANDBY_URL", "select pg_last_wal_replay_lsn() from rows") })
	if err := s.exec("STANDBY_URL", "delete from rows"); !strings.Contains(fmt.Sprint(err), "read-only") {
		s.t.Errorf("a write through the Service of the standbys: got the error %v, want a refusal", err)
	}
	s.checkSuperuser()
}

func (s *shop) reloadSecret() {
	cfg, err := connectionOf(s.secret("shop-app"), "DATABASE_URL")
	must(s.t, err)
	s.connection.Store(cfg)
}

// exec runs a statement through one of the URLs in the Secret.
func (s *shop) exec(key, statement string) error {
	cfg, err := connectionOf(s.secret("shop-app"), key)
	must(s.t, err)
	ctx, cancel := context.WithTimeout(s.t.Context(), 10*time.Second)
	defer cancel()
	conn, err := pgx.ConnectConfig(ctx, cfg)
	if err != nil {
		return err
	}
	_, err = conn.Exec(ctx, statement)
	return errors.Join(err, conn.Close(ctx))
}

// checkSuperuser looks for credentials in the container in which a superuser can run programs.
func (s *shop) checkSuperuser() {
	const inside = "kubectl exec shop-0 -c postgres -- "
	s.wantRefusal(inside+"ls /var/run/secrets /run/cairn", "(?s)(No such file.*){2}")
	s.wantRefusal(inside+"grep ' /var/lib/cairn ' /proc/mounts", "exit code 1")
	s.wantRefusal(inside+"cairn token create --host 127.0.0.1:7400", "TLS")
	s.wantRefusal(inside+"grep -rl cairn1. /etc/cairn /proc/1/environ", "exit code 1")
}

func (s *shop) primary() (primary core.Pod) {
	await(s.t, func() error {
		name := s.run(`kubectl get service shop-rw -o 'jsonpath={.spec.selector.statefulset\.kubernetes\.io/pod-name}'`)
		s.get("pod "+name, &primary)
		if primary.Labels["cairndb.github.io/role"] != "primary" {
			return fmt.Errorf("the Service leads to %s, which has the labels %v", name, primary.Labels)
		}
		return nil
	})
	return primary
}

// measure runs a case under load, waits until the cluster is well again, and checks every acknowledged write.
func (s *shop) measure(t *testing.T, c faultCase) {
	s.t = t
	s.awaitWell("shop")
	s.history = &history{}
	s.history.lastID.Store(time.Now().UnixMicro())
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	s.history.startClient(ctx, &s.connection, true /* viaService */)
	for _, p := range s.pods("shop") {
		if c.pinned {
			cfg := &atomic.Pointer[pgx.ConnConfig]{}
			cfg.Store(pinnedTo(p, s.connection.Load()))
			s.history.startClient(ctx, cfg, false /* viaService */)
		}
	}
	s.awaitWrites(time.Second)
	must(t, s.history.checkWrite(func(w write) bool { return w.viaService != c.pinned }))
	c.run()
	s.awaitWell("shop")
	s.awaitWrites(time.Second)
	stop()
	s.history.clients.Wait()

	writes := s.history.acknowledged()
	s.kept = append(s.kept, writes...)
	lost, err := missing(t.Context(), s.connection.Load(), s.kept)
	must(t, err)
	timed := slices.DeleteFunc(slices.Clone(writes), func(w write) bool { return !w.viaService && !c.withoutService })
	stale := onFormerPrimary(writes)
	from, pause := longestPause(timed)
	row := fmt.Sprintf("| %s | %d | %d | %d | %.1f s |", c.name, len(writes), len(lost), stale, pause.Seconds())
	t.Logf("%s; the pause began at %s", row, from.UTC().Format("15:04:05.000"))
	s.table = append(s.table, row)
	wasPromised := func(w write) bool { return c.mayLose == nil || w.ended.Before(*c.mayLose) }
	if stale > 0 || slices.ContainsFunc(lost, wasPromised) {
		t.Errorf("got %d lost rows and %d writes on a former primary, want none", len(lost), stale)
	}
	s.kept = slices.DeleteFunc(s.kept, func(w write) bool { return slices.Contains(lost, w) })
}

// awaitWrites waits for a write through the Service that begins some time from now.
func (s *shop) awaitWrites(after time.Duration) {
	from := time.Now().Add(after)
	await(s.t, func() error {
		return s.history.checkWrite(func(w write) bool { return w.viaService && w.began.After(from) })
	})
}

// afterFailover runs a command, and waits until another primary acknowledges writes.
func (s *shop) afterFailover(command string) {
	former := s.history.acknowledged()[0].timeline
	s.run(command)
	await(s.t, func() error { return s.history.checkWrite(func(w write) bool { return w.timeline > former }) })
}

func (s *shop) drain() {
	primary := s.primary()
	drain := s.block(s.page, "kubectl drain")
	s.run("kubectl delete pod app") // kubectl drain refuses a pod without a controller
	s.afterFailover("MACHINE=" + primary.Spec.NodeName + "\n" + drain)
	events := s.run("kubectl exec " + s.primary().Name + " -- cairn events --all")
	if !strings.Contains(events, "hand-over") {
		s.t.Errorf("the drain has caused no hand-over:\n%s", events)
	}
	s.wantRefusal("MACHINE="+s.primary().Spec.NodeName+"\n"+drain+" --timeout 3s", "disruption budget")
	s.run("kubectl uncordon m1 m2 m3")
}

func (s *shop) killMachine() {
	machine := machineOf(s.primary())
	s.afterFailover(machine + " kill")
	s.awaitWrites(0)
	s.run(machine + " start")
}

func (s *shop) cutLink() {
	machine := machineOf(s.primary())
	s.afterFailover(machine + " cut")
	s.awaitWrites(15 * time.Second) // the client on the old primary's side keeps trying
	s.run(machine + " mend")
}

func (s *shop) stopAPIServer() {
	primary, uids := s.primary().Name, s.uids("shop")
	s.run("kubernetes.sh apiserver stop")
	s.awaitWrites(30 * time.Second)
	s.run("kubernetes.sh apiserver start")
	if s.primary().Name != primary || s.uids("shop") != uids {
		s.t.Error("the outage of the API server has changed the primary, or replaced a pod")
	}
}

func (s *shop) cutLinkWithoutAPIServer() {
	machine := machineOf(s.primary())
	s.afterFailover("kubernetes.sh apiserver stop; " + machine + " cut")
	until := time.Now().Add(10 * time.Second)
	await(s.t, func() error { return s.history.checkWrite(func(w write) bool { return w.began.After(until) }) })
	s.run("kubernetes.sh apiserver start")
	s.awaitWrites(0)
	s.run(machine + " mend")
}

// loseVolumes deletes some claims of the primary's pod, as the page does.
func (s *shop) loseVolumes(volumes ...string) {
	pod, claims := s.primary().Name, ""
	for _, volume := range volumes {
		claims += " pvc/" + volume + "-" + pod
	}
	named := strings.NewReplacer(" pvc/data-shop-1", claims, "shop-1", pod)
	s.afterFailover(named.Replace(s.block(s.page, "pvc/data-shop-1")))
	s.awaitWell("shop")
	isKept := strings.Contains(s.run("kubectl exec "+pod+" -c postgres -- ls /var/lib/cairn-data"), "set-aside")
	if want := !slices.Contains(volumes, "data"); isKept != want {
		s.t.Errorf("got that the former database was set aside: %t, want %t", isKept, want)
	}
}

func (s *shop) scale() {
	uids := s.uids("shop")
	s.run("kubectl get node m4 || kubernetes.sh machine 4 start")
	for range 2 { // the second time, the pod has the store of a node that was removed
		s.run(s.block(s.page, "replicas=4"))
		await(s.t, func() error {
			return checkOutput(s.shell("kubectl get pdb shop -o jsonpath={.status.disruptionsAllowed}"), "1")
		})
		s.run(upgrade("shop", "replicas=3"))
		s.run("kubectl wait --for delete pod/shop-3 --timeout 2m")
	}
	s.wantRefusal(upgrade("shop", "replicas=2"), "cannot decommission shop-2")
	s.run("kubectl cordon m4")
	if s.uids("shop") != uids {
		s.t.Error("scaling has replaced a pod")
	}
}

func (s *shop) changeValues() {
	const parameters = "cluster.groups.pg.settings.parameters."
	s.wantRefusal(upgrade("shop", "replica=4"), "replica")
	s.wantRefusal(upgrade("shop", "restore.takeOver=true"), "need restore.url")
	s.wantRefusal(upgrade("shop", "existingSecret=other"), "there is no Secret other")
	s.wantRefusal(upgrade("shop", parameters+"work_mem=plenty"), "cairn-kube: .*work_mem")
	s.run(s.block(s.page, "work_mem=16MB"))
	show := s.shell("kubectl exec shop-1 -c postgres -- cairn-postgres psql -- -c 'show work_mem'")
	must(s.t, checkOutput(show, "16MB"))

	s.run(`kubectl patch secret shop-keys -p '{"stringData": {"shop": "a new password"}}'`)
	await(s.t, func() error {
		if got := string(s.secret("shop-app")["PGPASSWORD"]); got != "a new password" {
			return errors.New("the Secret of the application has the old password")
		}
		return nil
	})
	s.reloadSecret()
}

func (s *shop) growVolumes() {
	uids := s.uids("shop")
	s.run(s.block(s.page, "storage.data=50Gi"))
	s.wantSizes("50Gi", uids)
	s.wantRefusal(upgrade("shop", "storage.wal="), "neither gain nor lose")
}

func (s *shop) countPodsWithTag(tag string) int {
	return len(slices.DeleteFunc(s.pods("shop"), func(p core.Pod) bool {
		return !strings.HasSuffix(p.Spec.Containers[0].Image, ":"+tag)
	}))
}

func (s *shop) rollBackBadImage() {
	for range 2 { // as a GitOps tool would
		s.wantRefusal("TAG="+s.tag+"-bad\n"+s.block(s.page, "image.tag="), "the new pods have failed")
	}
	if got := s.countPodsWithTag(s.tag + "-bad"); got != 1 {
		s.t.Errorf("got %d pods with the bad image, want 1", got)
	}
	s.run(s.block(s.page, "helm rollback"))
	if got := s.countPodsWithTag(s.tag); got != 3 {
		s.t.Errorf("got %d pods with the good image after the rollback, want 3", got)
	}
}

func (s *shop) upgradeImage() {
	s.run("TAG=" + s.tag + "-next\n" + s.block(s.page, "image.tag="))
	if got := s.countPodsWithTag(s.tag + "-next"); got != 3 {
		s.t.Errorf("got %d pods with the new image, want 3", got)
	}
}

// installCommand returns the page's helm install, without the command before it.
func (s *shop) installCommand() string {
	block := s.block(s.page, "helm install shop")
	return block[strings.Index(block, "helm install"):]
}

func (s *shop) reinstall() {
	s.run(s.block(s.page, "helm uninstall"))
	s.run("kubectl wait --for delete pod -l cairndb.github.io/release=shop --timeout 2m")
	s.run(s.installCommand())
}

// archive waits until the bucket has all writes that were acknowledged before the time that it returns.
func (s *shop) archive() time.Time {
	began := time.Now()
	psql := "kubectl exec " + s.primary().Name + " -c postgres -- cairn-postgres psql -- -Atc "
	segment := s.run(psql + "'select pg_walfile_name(pg_switch_wal())'")
	await(s.t, func() error {
		return checkOutput(s.shell(psql+`"select last_archived_wal >= '`+segment+`' from pg_stat_archiver"`), "t")
	})
	return began
}

// loseAllVolumes destroys the machines without any warning.
func (s *shop) loseAllVolumes(archived *time.Time) {
	*archived = s.archive()
	s.awaitWrites(5 * time.Second)
	s.run(`for n in 1 2 3; do kubernetes.sh machine $n kill; done
		kubectl delete pvc --all --wait=false
		kubectl delete pods --all --force
		for n in 1 2 3; do kubernetes.sh machine $n start; done`)
	s.wantRefusal(upgrade("shop", "zones=true"), "all volumes of cluster .* are empty")
	s.run(s.block(s.page, "restore.takeOver=true"))
	s.reloadSecret()
}

// clone restores the bucket into a second release, up to a time. The next case shows that the bucket is unharmed.
func (s *shop) clone(t *testing.T) {
	s.t = t
	must(t, s.exec("DATABASE_URL", "create table dropped ()"))
	beforeDrop := time.Now().UTC().Format(time.RFC3339Nano)
	must(t, s.exec("DATABASE_URL", "drop table dropped"))
	s.archive()
	s.run("TIME=" + beforeDrop + "\n" + s.block(s.page, "helm install staging"))
	cfg, err := connectionOf(s.secret("staging-app"), "DATABASE_URL")
	must(t, err)
	conn, err := pgx.ConnectConfig(t.Context(), cfg)
	must(t, err)
	_, err = conn.Exec(t.Context(), "drop table dropped; delete from rows")
	must(t, errors.Join(err, conn.Close(t.Context())))
	s.wantRefusal(upgrade("staging", "restore.time="), "nothing was restored")
	s.wantRefusal(upgrade("staging", "restore.url=,restore.time=,backup.url="+s.bucket()), "is a clone")
	s.run("helm uninstall staging --wait")
}

// loseNamespace keeps only the bucket and the passphrase.
func (s *shop) loseNamespace(t *testing.T) {
	s.t = t
	s.archive()
	s.run("helm uninstall shop --wait")
	s.run(s.block(s.page, "kubectl delete pvc,secret,configmap"))
	s.run(`kubectl patch secret shop-keys -p "{\"stringData\": {\"backup-passphrase\": \"$(cat shop.passphrase)\"}}"`)
	s.wantRefusal(s.installCommand(), "the backups of another database")
	if got := s.secret("shop-app"); len(got) > 0 {
		t.Error("the application has received a connection to an empty database")
	}
	s.run(s.block(s.page, "restore.takeOver=true"))
	s.reloadSecret()
	lost, err := missing(t.Context(), s.connection.Load(), s.kept)
	if err != nil || len(lost) > 0 {
		t.Errorf("got the error %v, and %d of %d rows are lost", err, len(lost), len(s.kept))
	}
}

// openDefinition stands for a custom resource of the Prometheus Operator. It admits any content.
const openDefinition = `
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: %[2]ss.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: %[1]s, plural: %[2]ss}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
`

func testPlainRelease(t *testing.T, page unusedBlocks) {
	n := newNamespace(t, pushImages(t, "cairn", *plainImage, map[string]tree{}))
	n.run(n.block(page, "helm install meta"))
	withFiles := func(secret string) {
		for name, data := range n.secret(secret) {
			must(t, os.WriteFile(n.dir+"/"+name, data, 0o600))
		}
	}
	withFiles("meta-app")
	host := "meta." + n.name + ".svc:7400"
	etcdctl := "etcdctl --cacert ca.crt --cert client.crt --key client.key --endpoints https://" + host
	await(t, func() error { return checkOutput(n.shell(etcdctl+" put greeting hello"), "OK") })

	n.run("kubectl delete --wait=false pvc/store-meta-1; kubectl delete pod meta-1")
	n.awaitWell("meta")
	uids := strings.Fields(n.uids("meta"))
	n.run(upgrade("meta", "image.tag="+n.tag+"-next,node.settings.quota-backend-bytes=8000000000"))
	if slices.ContainsFunc(uids, func(uid string) bool { return strings.Contains(n.uids("meta"), uid) }) {
		t.Error("the upgrade has left a pod in place")
	}
	await(t, func() error { return checkOutput(n.shell(etcdctl+" get greeting"), "hello") })

	for _, kind := range []string{"PodMonitor", "PrometheusRule"} {
		apply := n.shell("kubectl apply -f -")
		apply.Stdin = strings.NewReader(fmt.Sprintf(openDefinition, kind, strings.ToLower(kind)))
		run(t, apply)
	}
	n.run(upgrade("meta", "monitoring.podMonitor=true,monitoring.alerts=true"))
	withFiles("meta-metrics")
	scrape := "curl -fsS --cacert ca.crt --cert client.crt --key client.key https://" + host + "/metrics"
	must(t, checkOutput(n.shell(scrape), "cairn_node_serving 1"))
	n.wantRefusal(etcdctl+" get greeting", "permission denied")
}
