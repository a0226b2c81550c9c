package e2e

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/shard"
)

// These tests cause each kind of problem on running nodes, and find it in the four places that show problems.

// problemCase is a fault of a cluster of the type C.
type problemCase[C any] struct {
	// want has the kinds of problems that the fault causes, each with a pattern for the cause.
	want map[string]string
	// inject starts the fault. If it returns a function, that must end all problems. Otherwise the fault lasts.
	inject func(c C) (repair func())
}

// problem has the fields of a problem that all places show.
type problem struct{ Kind, Cause, Next string }

func TestEachKindOfProblemHasACase(t *testing.T) {
	caused := slices.Concat(kindsOf(machineFaults), kindsOf(operatorFaults), kindsOf(copyFaults), kindsOf(backupFaults),
		kindsOf(databaseFaults))
	for _, kind := range diagnosis.Kinds() {
		if name := diagnosis.KindName(kind); !slices.Contains(caused, name) {
			t.Errorf("no case causes a problem of the kind %s", name)
		}
	}
}

func kindsOf[C any](cases []problemCase[C]) (kinds []string) {
	for _, c := range cases {
		kinds = slices.AppendSeq(kinds, maps.Keys(c.want))
	}
	return kinds
}

var machineFaults = []problemCase[*sites]{
	{map[string]string{"clock_wrong": "the clock of db3 is 1h0m0s behind"}, func(c *sites) func() {
		m := c.machines[c.procs[2]]
		m.SetClock(-time.Hour)
		return func() { m.SetClock(0) }
	}},
	{map[string]string{
		"disk_full":    "the disk of db3 was 99% full",
		"node_warning": "db3: the disk is short of space",
	}, func(c *sites) func() {
		m := c.machines[c.procs[2]]
		m.ReportFreeSpace(1 << 20)
		return func() { m.ReportFreeSpace(0) }
	}},
	{map[string]string{
		"copies_missing":    "only 2 of 3 copies work for 1 of 1 shards of orders",
		"database_detached": "orders is not attached on db3",
	}, func(c *sites) func() {
		c.agents[2].kill()
		return c.agents[2].start
	}},
	{map[string]string{
		"link_broken": "db3 is not heard by db2",
		"symptom":     "db2: it cannot connect to the node at",
	}, func(c *sites) func() {
		c.awaitOutput("exit 0", "range transfer --range r3 --to db1") // the leader of sys must reach both
		a, b := c.machines[c.procs[1]], c.machines[c.procs[2]]
		cut := func(cut bool) { a.LinkTo(b).Cut, b.LinkTo(a).Cut = cut, cut }
		cut(true)
		return func() { cut(false) }
	}},
	{map[string]string{"frequent_failovers": "db3 has lost its leaders . times"}, func(c *sites) func() {
		for range 3 {
			c.awaitOutput("exit 0", "shard transfer orders/0 --to db3")
			pauseFor(5*time.Second, c.procs[2])
			<-time.After(15 * time.Second) // failovers in quick succession count as one
		}
		return nil
	}},
	{map[string]string{"node_not_active": "db3 answers, but its state is suspect"}, func(c *sites) func() {
		c.stallDisk(c.procs[2])
		return nil
	}},
	{map[string]string{"unchecked": "no recent health data"}, func(c *sites) func() {
		c.stallDisk(c.procs[1])
		c.procs[0].kill() // the stalled nodes cannot vote, so sys gets no new leader
		c.procs[0].start()
		c.awaitOutput("exit 0", "status")
		return nil
	}},
	{map[string]string{
		"no_quorum":        "no quorum for 5 of 5 ranges and shards without db[23],db[23]",
		"no_leader":        "no reachable leader for 1 of 1 shards of orders",
		"node_unreachable": "cannot reach db[23],db[23]: connection refused",
	}, func(c *sites) func() {
		c.procs[1].kill()
		c.procs[2].kill()
		return nil
	}},
}

// stallDisk stalls the disk of a node, and gives the node something to write.
func (c *sites) stallDisk(p *proc) {
	c.machines[p].StallDisk(true)
	ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
	defer cancel()
	_, _ = c.client(c.procs[0].addr).Put(ctx, "key", "value") // fails if most disks are stalled
}

func TestFaultsOfMachinesAreShownEverywhere(t *testing.T) {
	needMachines(t)
	c := startSites(t, 3, 1, true /* agents */)
	c.wantOutput("exit 0", "policy set balance=off")
	runProblemCases(c.cluster, c, machineFaults)
}

var operatorFaults = []problemCase[*sites]{
	{map[string]string{"alarm": "alarm CORRUPT"}, func(c *sites) func() {
		maintenance := pb.NewMaintenanceClient(c.client().ActiveConnection())
		alarm := func(action pb.AlarmRequest_AlarmAction) {
			req := &pb.AlarmRequest{Action: action, MemberID: 1, Alarm: pb.AlarmType_CORRUPT}
			_, err := maintenance.Alarm(c.t.Context(), req)
			mustDo(c.t, err)
		}
		alarm(pb.AlarmRequest_ACTIVATE)
		return func() { alarm(pb.AlarmRequest_DEACTIVATE) }
	}},
	{map[string]string{"rollout_failed": `operation 1 has failed.*db\d`}, func(c *sites) func() {
		c.setConfig("orders", "commit_delay: never")
		c.wantOutput("exit 0", "config rollout orders --on-failure pause"+quick)
		return func() { c.wantOutput("exit 0", "op cancel 1") }
	}},
	{map[string]string{
		"constraint_violated": "the constraint -zone=z9 is violated for 1 of 1 shards of orders",
		"cannot_move":         "orders/0 cannot move to meet the constraint -zone=z9",
	}, func(c *sites) func() {
		c.wantOutput("exit 0", "policy set --keyspace orders constraints=-zone=z9")
		c.procs[2].restartInZone("z9")
		return func() { c.wantOutput("exit 0", "policy set --keyspace orders constraints=default") }
	}},
	{map[string]string{"promise_broken": "the loss of zone=z0 would stop 1 of 1 shards"}, func(c *sites) func() {
		c.procs[2].restartInZone("z0")
		return func() { c.procs[2].restartInZone("z2") }
	}},
	{map[string]string{"cannot_move": "orders/0 cannot place an observer"}, func(c *sites) func() {
		c.wantOutput("exit 0", "policy set --keyspace orders observers=1")
		return func() { c.wantOutput("exit 0", "policy set --keyspace orders observers=0") }
	}},
	{map[string]string{"localities_differ": `tiers of db3 \(region,zone\) differ`}, func(c *sites) func() {
		p := c.procs[2]
		usual := p.restartWithLocality("region=eu,zone=z9")
		return func() { p.restartWithLocality(usual) }
	}},
	{map[string]string{"revision_ahead": "ranges of keyspace app that are ahead"}, func(c *sites) func() {
		c.wantOutput("exit 0", "keyspace create app --sharded")
		for _, m := range c.machines {
			m.SetClock(24 * time.Hour)
			defer m.SetClock(0)
		}
		<-time.After(30 * time.Second) // a node believes such a jump only after it has compared the clocks
		ctx := metadata.AppendToOutgoingContext(c.t.Context(), "cairn-keyspace", "app")
		_, err := c.client().Put(ctx, "key", "value")
		mustDo(c.t, err)
		return nil
	}},
	{map[string]string{"node_slow": "db3 is slow: disk syncs take"}, func(c *sites) func() {
		p := c.procs[2]
		p.term()
		p.args = append(p.args, "--unsafe-testing")
		p.start()
		c.waitReady()
		slow := &nodepb.SetFaultsRequest{Disk: &nodepb.Disk{SlowMicros: 60_000}}
		_, err := nodepb.NewFaultsClient(c.client(p.addr).ActiveConnection()).SetFaults(c.t.Context(), slow)
		mustDo(c.t, err)
		kv := c.client(c.procs[0].addr)
		c.repeat(func(ctx context.Context, _ int) error {
			_, err := kv.Put(ctx, "key", "value")
			return err
		})
		return nil
	}},
}

func (p *proc) restartInZone(zone string) { p.restartWithLocality("zone=" + zone) }

func (p *proc) restartWithLocality(locality string) (previous string) {
	p.term()
	i := slices.Index(p.args, "--locality") + 1
	previous, p.args[i] = p.args[i], locality
	p.start()
	return previous
}

func TestFaultsOfOperatorsAreShownEverywhere(t *testing.T) {
	needMachines(t)
	c := startSites(t, 3, 1, false /* agents */)
	runProblemCases(c.cluster, c, operatorFaults)
}

// copyFaults apply to a shard with four copies and a witness. The nodes keep their majority throughout.
var copyFaults = []problemCase[*witnessed]{
	{map[string]string{"copy_out_of_sync": "a copy is not in sync for 1 of 1"}, func(c *witnessed) func() {
		c.agents[3].kill()
		c.put(time.Minute)
		return nil
	}},
	{map[string]string{"single_copy": "only one copy is in sync for 1 of 1"}, func(c *witnessed) func() {
		c.agents[2].kill()
		c.agents[1].kill()
		c.put(time.Minute)
		return nil
	}},
	{map[string]string{"writes_blocked": "writes wait"}, func(c *witnessed) func() {
		c.wantOutput("exit 0", "policy set --keyspace orders min_copies=2")
		return c.heal
	}},
	{map[string]string{"witness_shares_zone": "a witness shares its zone"}, func(c *witnessed) func() {
		c.witness.restartInZone("a")
		return nil
	}},
}

func TestFaultsOfCopiesAreShownEverywhere(t *testing.T) {
	c := startWitnessedAgents(t, 4, "min_copies=1")
	runProblemCases(c.cluster, c, copyFaults)
}

var backupFaults = []problemCase[*backedUp]{
	{map[string]string{"drill_failed": "the restore drill of orders/0 .* rows are missing"}, func(c *backedUp) func() {
		repair := c.atStep(shard.DrillRestore, loseRow)
		c.wantOutput("exit 4", "drill --only restore --yes")
		return func() {
			repair()
			c.wantOutput("exit 0", "drill --only restore --yes")
		}
	}},
	{map[string]string{"archive_failing": "archiving fails: no space left"}, func(c *backedUp) func() {
		c.locked(func() { c.archive.Failure = "no space left" })
		return func() { c.locked(func() { c.archive.Failure = "" }) }
	}},
	{map[string]string{"archive_lagging": "archiving is 1h.* behind"}, func(c *backedUp) func() {
		c.locked(func() { c.archive.PendingSince = time.Now().Add(-time.Hour) })
		return func() { c.locked(func() { c.archive.PendingSince = time.Time{} }) }
	}},
	{map[string]string{"backup_failed": "cannot read the repository: access denied"}, func(c *backedUp) func() {
		c.locked(func() { c.listError = errors.New("access denied") })
		c.startBackup(c.procs[0])("access denied")
		old := time.Now().Add(-72 * time.Hour)
		c.locked(func() { c.backups = []shard.Backup{{Name: "b1", Started: old, Finished: old}} })
		return func() { c.locked(func() { c.listError = nil }) }
	}},
	{map[string]string{"backup_overdue": "the full backup that was due at .* is missing"}, func(c *backedUp) func() {
		c.wantOutput("exit 0", "policy set --keyspace orders full_backups=@daily")
		return func() { c.complete(c.awaitAttempt()) }
	}},
}

func TestFaultsOfBackupsAreShownEverywhere(t *testing.T) {
	c := startBackedUp(t, 3, "")
	runProblemCases(c.cluster, c, backupFaults)
}

// ailingDB is the sample database, which complains while isSick is set.
type ailingDB struct {
	*shardkv.DB
	cluster *cluster
	isSick  atomic.Bool
}

func (db *ailingDB) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	if db.isSick.Load() {
		return warningStorage{db.DB}.Status(ctx, ids...)
	}
	return db.DB.Status(ctx, ids...)
}

func (db *ailingDB) Verify(ctx context.Context, c shard.Config) (shard.Verification, error) {
	if db.isSick.Load() {
		return shard.Verification{Problem: "read-only", Differences: map[string]string{"commit_delay": "9s"}}, nil
	}
	return db.DB.Verify(ctx, c)
}

var databaseFaults = []problemCase[*ailingDB]{
	{map[string]string{
		"copy_warning":       "orders/0 on db1: the disk is almost full",
		"database_unhealthy": "the database on db1 is not healthy: read-only",
		"settings_differ":    "the settings on db1 differ from the document orders",
	}, func(db *ailingDB) func() {
		db.cluster.setConfig("orders", "commit_delay: 1ms")
		db.cluster.roll("1 of 1 nodes changed", "config rollout orders --force"+quick)
		db.isSick.Store(true)
		return func() { db.isSick.Store(false) }
	}},
	{map[string]string{"shard_hot": `orders/\d+ is hot`}, func(db *ailingDB) func() {
		c := db.cluster
		c.wantOutput("exit 0", "policy set --keyspace orders split_load=20")
		routes, err := c.cairnClient(client.Config{}).ShardMap(c.t.Context(), "orders", "" /* cache */)
		mustDo(c.t, err)
		kv := shardkv.NewClient(routes)
		c.t.Cleanup(func() { kv.Close(); routes.Close() })
		return c.repeat(func(ctx context.Context, _ int) error {
			_, _, err := kv.Get(ctx, "hot")
			return err
		})
	}},
}

func TestFaultsOfDatabasesAreShownEverywhere(t *testing.T) {
	addrs, socket := freeAddrs(t, 2), filepath.Join(shortDir(t), "agent")
	db := &ailingDB{}
	serveAgent(t, socket, addrs[1], func(s shard.Storage) shard.Storage {
		db.DB = s.(*shardkv.DB)
		return db
	})
	p := newProc(t, "db1", addrs[0], "--name", "db1", "--join", addrs[0], "--bootstrap-expect", "1",
		"--agent", fmt.Sprintf("group=orders,socket=%s,endpoint=%s", socket, addrs[1]))
	p.start()
	db.cluster = &cluster{t: t, procs: []*proc{p}}
	db.cluster.awaitOutput("exit 0", "shard-group create orders --partition key replicas=1 --wait")
	runProblemCases(db.cluster, db, databaseFaults)
}

// runProblemCases injects one fault after the other into a healthy cluster.
func runProblemCases[C any](c *cluster, target C, cases []problemCase[C]) {
	c.awaitProblems(nil)
	for _, fault := range cases {
		repair := fault.inject(target)
		c.awaitProblems(fault.want)
		if repair != nil {
			repair()
			c.awaitProblems(nil)
		}
	}
}

// awaitProblems waits until a node shows the same problems in all places, including the wanted ones. If want is nil, it
// waits until the node shows none.
func (c *cluster) awaitProblems(want map[string]string) {
	c.t.Helper()
	c.eventually(3*time.Minute, func() error {
		<-time.After(3 * time.Second) // each poll is expensive
		for _, p := range c.alive() {
			if counts := problemsInMetric(c.t, p); len(counts) > 0 {
				return compareProblems(p, counts, want)
			}
		}
		return errors.New("no node exports cairn_problems")
	})
}

// measurement matches the numbers in a text that are not part of a name. They may differ from one request to the next.
var measurement = regexp.MustCompile(` \d[\w.µ]*`)

func compareProblems(p *proc, counts map[string]int, want map[string]string) error {
	inCommand, commandErr := problemsInCommand(p)
	inREST, restErr := problemsInREST(p)
	inConsole, consoleErr := problemsInConsole(p)
	if err := errors.Join(commandErr, restErr, consoleErr); err != nil {
		return err
	}
	if want == nil && len(inCommand) > 0 {
		return fmt.Errorf("got %q, want no problems", inCommand)
	}
	for kind, cause := range want {
		if !slices.ContainsFunc(inCommand, func(got problem) bool {
			return got.Kind == kind && regexp.MustCompile(cause).MatchString(got.Cause) && got.Next != ""
		}) {
			return fmt.Errorf("got %q, want %s with the cause %#q", inCommand, kind, cause)
		}
	}
	text := func(list []problem) string { return measurement.ReplaceAllString(fmt.Sprint(list), " N") }
	if text(inREST) != text(inCommand) || text(inConsole) != text(inCommand) {
		return fmt.Errorf("the lists differ:\ncommand %q\nREST    %q\nconsole %q", inCommand, inREST, inConsole)
	}
	listed := map[string]int{}
	for _, got := range inCommand {
		listed[got.Kind]++
	}
	maps.DeleteFunc(counts, func(_ string, n int) bool { return n == 0 })
	if !maps.Equal(counts, listed) {
		return fmt.Errorf("cairn_problems: got %v, want %v", counts, listed)
	}
	return nil
}

func problemsInMetric(t *testing.T, p *proc) map[string]int {
	counts := map[string]int{}
	for series, value := range metrics(t, p) {
		if kind, ok := strings.CutPrefix(series, `cairn_problems{kind="`); ok {
			counts[strings.TrimSuffix(kind, `"}`)] = int(value)
		}
	}
	return counts
}

func problemsInCommand(p *proc) ([]problem, error) {
	out, err := run(time.Minute, "status", "-o", "json", "--host", p.addr)
	if err != nil {
		return nil, err
	}
	var status struct{ Problems []problem }
	err = json.Unmarshal([]byte(out), &status)
	return status.Problems, err
}

func problemsInREST(p *proc) ([]problem, error) {
	_, body, err := getPage(p, "/api/v1/status?problems=true")
	if err != nil {
		return nil, err
	}
	var status struct{ Diagnosis *struct{ Problems []problem } }
	if json.Unmarshal([]byte(body), &status) != nil || status.Diagnosis == nil {
		return nil, fmt.Errorf("got %s, want a diagnosis", body)
	}
	list := status.Diagnosis.Problems
	for i := range list {
		list[i].Kind = strings.ToLower(strings.TrimPrefix(list[i].Kind, "PROBLEM_KIND_"))
	}
	return list, nil
}

func problemsInConsole(p *proc) ([]problem, error) {
	view, err := consoleView(p)
	if err != nil {
		return nil, err
	}
	var summary struct {
		Surveyed bool
		Problems int
	}
	if json.Unmarshal(view["cluster"], &summary) != nil || !summary.Surveyed {
		return nil, fmt.Errorf("console: got the cluster %s, want it surveyed", view["cluster"])
	}
	list := make([]problem, summary.Problems)
	for i := range list {
		err = errors.Join(err, json.Unmarshal(view[fmt.Sprint("problem/", i)], &list[i]))
	}
	return list, err
}

// consoleView reads the stream of the console like a page, and returns the entries of the present view.
func consoleView(p *proc) (map[string]json.RawMessage, error) {
	req, err := http.NewRequest(http.MethodGet, "http://"+p.addr+"/console/stream", nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Accept", "text/event-stream")
	resp, err := web.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	var frames struct{ Set map[string]json.RawMessage } // each frame adds to the map
	for lines := bufio.NewReader(resp.Body); ; {
		line, err := lines.ReadString('\n')
		if data, ok := strings.CutPrefix(line, "data: "); ok && err == nil {
			err = json.Unmarshal([]byte(data), &frames)
		}
		if err != nil || line == "event: time\n" {
			return frames.Set, err
		}
	}
}
