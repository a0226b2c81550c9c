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
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/shard"
)

// These tests cause each kind of problem on running nodes, and find it in the four places that show problems. Then they
// follow the advice that was printed, and require that no problem is left.

// problemCase is a fault of a cluster of the type C.
type problemCase[C any] struct {
	// want has the kinds of problems that the fault causes, each with a pattern for the cause.
	want map[string]string
	// inject starts the fault. Its result must follow the advice for each kind in want.
	inject func(c C) remedy
}

// remedy does what an operator would do after reading the advice.
type remedy func(*advice)

// problem has the fields of a problem that all places show.
type problem struct{ Kind, Cause, Next string }

func TestEachKindOfProblemHasACase(t *testing.T) {
	caused := slices.Concat(kindsOf(machineFaults), kindsOf(operatorFaults), kindsOf(copyFaults), kindsOf(backupFaults),
		kindsOf(databaseFaults))
	for _, kind := range diagnosis.Kinds() {
		if name := diagnosis.KindName(kind); !slices.Contains(caused, name) {
			t.Errorf("no case causes a problem of the kind %s, and follows its advice", name)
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
	{map[string]string{"clock_wrong": "the clock of db3 is 1h0m0s behind"}, func(c *sites) remedy {
		m := c.machines[c.procs[2]]
		m.SetClock(-time.Hour)
		return func(a *advice) {
			a.says("clock_wrong", "correct the clock")
			m.SetClock(0)
		}
	}},
	{map[string]string{
		"disk_full":    "the disk of db3 was 99% full",
		"node_warning": "db3: the disk is short of space",
	}, func(c *sites) remedy {
		m := c.machines[c.procs[2]]
		m.ReportFreeSpace(1 << 20)
		return func(a *advice) {
			a.says("disk_full", "free space")
			a.says("node_warning", "remove other files")
			m.ReportFreeSpace(0)
		}
	}},
	{map[string]string{
		"copies_missing":    "only 2 of 3 copies work for 1 of 1 shards of orders",
		"database_detached": "orders is not attached on db3",
	}, func(c *sites) remedy {
		c.agents[2].kill()
		return func(a *advice) {
			a.says("copies_missing", "correct the problems below")
			a.says("database_detached", "start the database")
			c.agents[2].start()
		}
	}},
	{map[string]string{
		"link_broken": "db3 is not heard by db2",
		"symptom":     "db2: it cannot connect to the node at",
	}, func(c *sites) remedy {
		c.awaitOutput("exit 0", "range transfer --range r3 --to db1") // the leader of sys must reach both
		x, y := c.machines[c.procs[1]], c.machines[c.procs[2]]
		cut := func(cut bool) { x.LinkTo(y).Cut, y.LinkTo(x).Cut = cut, cut }
		cut(true)
		return func(a *advice) {
			a.says("link_broken", "check the network")
			a.says("symptom", "check the network")
			cut(false)
		}
	}},
	{map[string]string{"frequent_failovers": "db3 has lost its leaders . times"}, func(c *sites) remedy {
		pauseThrice := func() {
			for range 3 {
				c.awaitOutput("exit 0", "shard transfer orders/0 --to db3")
				pauseFor(5*time.Second, c.procs[2])
				<-time.After(15 * time.Second) // failovers in quick succession count as one
			}
		}
		pauseThrice()
		return func(a *advice) {
			a.run("frequent_failovers", "cairn policy set", "TIME", "10s")
			a.says("frequent_failovers", "ends after 10 minutes without a failover")
			<-time.After(8 * time.Minute)
			pauseThrice() // the policy must now outlast these pauses
			a.awaitNoProblems()
			c.wantOutput("exit 0", "policy set failover_after=default")
		}
	}},
	{map[string]string{"node_not_active": "db3 answers, but its state is suspect: ."}, func(c *sites) remedy {
		c.stallDisk(c.procs[2])
		return func(a *advice) {
			a.says("node_not_active", "read its log")
			a.says("link_broken", "the disk of db3")
			c.machines[c.procs[2]].StallDisk(false)
		}
	}},
	{map[string]string{"unchecked": "no recent health data"}, func(c *sites) remedy {
		c.stallDisk(c.procs[2])
		c.stallDisk(c.procs[1])
		c.procs[0].kill() // the stalled nodes cannot vote, so sys gets no new leader
		c.procs[0].start()
		c.awaitOutput("exit 0", "status")
		return func(a *advice) {
			a.says("unchecked", "ask again")
			c.machines[c.procs[1]].StallDisk(false)
			c.machines[c.procs[2]].StallDisk(false)
		}
	}},
	{map[string]string{
		"no_quorum":        "no quorum for 5 of 5 ranges and shards without db[23],db[23]",
		"no_leader":        "no reachable leader for 1 of 1 shards of orders",
		"node_unreachable": "cannot reach db[23],db[23]: connection refused",
	}, func(c *sites) remedy {
		c.procs[1].kill()
		c.procs[2].kill()
		return func(a *advice) {
			a.run("no_leader", "cairn shard show")
			a.says("no_quorum", "start these nodes")
			a.says("node_unreachable", "start it with the same store")
			c.procs[1].start()
			c.procs[2].start()
		}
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
	{map[string]string{"alarm": "alarm CORRUPT"}, func(c *sites) remedy {
		etcd := c.client()
		req := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_CORRUPT}
		_, err := pb.NewMaintenanceClient(etcd.ActiveConnection()).Alarm(c.t.Context(), req)
		mustDo(c.t, err)
		return func(a *advice) {
			a.says("alarm", "etcdctl alarm disarm")
			_, err := etcd.AlarmDisarm(c.t.Context(), &clientv3.AlarmMember{}) // the call of etcdctl
			mustDo(c.t, err)
		}
	}},
	{map[string]string{"rollout_failed": `operation 1 has failed.*db\d`}, func(c *sites) remedy {
		c.setConfig("orders", "commit_delay: never")
		c.wantOutput("exit 0", "config rollout orders --on-failure pause"+quick)
		return func(a *advice) {
			a.run("rollout_failed", "cairn op resume")
			c.awaitProblems(map[string]string{"rollout_failed": "operation 1"}) // the setting is still wrong
			a.run("rollout_failed", "cairn op cancel")
		}
	}},
	{map[string]string{
		"constraint_violated": "the constraint -zone=z9 is violated for 1 of 1 shards of orders",
		"cannot_move":         "orders/0 cannot move to meet the constraint -zone=z9",
	}, func(c *sites) remedy {
		c.wantOutput("exit 0", "policy set --keyspace orders constraints=-zone=z9")
		c.procs[2].restartInZone("z9")
		return func(a *advice) {
			a.says("constraint_violated", "change the policy")
			a.says("cannot_move", "change the policy")
			c.wantOutput("exit 0", "policy set --keyspace orders constraints=default")
		}
	}},
	{map[string]string{"promise_broken": "the loss of zone=z0 would stop 1 of 1 shards"}, func(c *sites) remedy {
		c.procs[2].restartInZone("z0")
		return func(a *advice) {
			a.run("promise_broken", "cairn policy set")
			a.awaitNoProblems()
			c.procs[2].restartInZone("z2")
		}
	}},
	{map[string]string{"promise_broken": "a pause prevents a failover"}, func(c *sites) remedy {
		c.awaitOutput("exit 0", "shard pause orders/0")
		return func(a *advice) { a.run("promise_broken", "cairn shard resume") }
	}},
	{map[string]string{"cannot_move": "orders/0 cannot place an observer"}, func(c *sites) remedy {
		c.wantOutput("exit 0", "policy set --keyspace orders observers=1")
		return func(a *advice) {
			a.says("cannot_move", "change the policy")
			c.wantOutput("exit 0", "policy set --keyspace orders observers=0")
		}
	}},
	{map[string]string{"localities_differ": `tiers of db3 \(region,zone\) differ`}, func(c *sites) remedy {
		p := c.procs[2]
		usual := p.restartWithLocality("region=eu,zone=z9")
		return func(a *advice) {
			a.says("localities_differ", "restart each such node with a --locality")
			p.restartWithLocality(usual)
		}
	}},
	{map[string]string{"revision_ahead": "ranges of keyspace app that are ahead"}, func(c *sites) remedy {
		const jump = 23 * time.Minute // a node reports only more than 20 minutes
		c.wantOutput("exit 0", "keyspace create app --sharded")
		for _, m := range c.machines {
			m.SetClock(jump)
			defer m.SetClock(0)
		}
		<-time.After(30 * time.Second) // a node believes such a jump only after it has compared the clocks
		ctx := metadata.AppendToOutgoingContext(c.t.Context(), "cairn-keyspace", "app")
		_, err := c.client().Put(ctx, "key", "value")
		mustDo(c.t, err)
		return func(a *advice) {
			a.says("revision_ahead", "ends when the time has caught up")
			<-time.After(2 * time.Minute)
		}
	}},
	{map[string]string{"node_slow": "db3 is slow: disk syncs take"}, func(c *sites) remedy {
		p := c.procs[2]
		p.term()
		p.args = append(p.args, "--unsafe-testing")
		p.start()
		c.waitReady()
		slowDown := func(micros uint64) {
			req := &nodepb.SetFaultsRequest{Disk: &nodepb.Disk{SlowMicros: micros}}
			_, err := nodepb.NewFaultsClient(c.client(p.addr).ActiveConnection()).SetFaults(c.t.Context(), req)
			mustDo(c.t, err)
		}
		slowDown(60_000)
		kv := c.client(c.procs[0].addr)
		c.repeat(func(ctx context.Context, _ int) error {
			_, err := kv.Put(ctx, "key", "value")
			return err
		})
		return func(a *advice) {
			a.run("node_slow", "cairn node drain")
			a.says("node_slow", "check its disk")
			slowDown(0)
			a.run("node_slow", "cairn node uncordon")
		}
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
	{map[string]string{"copy_out_of_sync": "a copy is not in sync for 1 of 1"}, func(c *witnessed) remedy {
		c.agents[3].kill()
		c.put(time.Minute)
		return func(a *advice) {
			a.says("copy_out_of_sync", "Correct their problems")
			a.says("database_detached", "start the database")
			c.heal()
		}
	}},
	{map[string]string{
		"single_copy":    "only one copy is in sync for 1 of 1",
		"writes_blocked": "writes wait",
	}, func(c *witnessed) remedy {
		for _, agent := range slices.Backward(c.agents[1:]) {
			agent.kill()
			c.put(time.Minute)
		}
		c.awaitProblems(map[string]string{"single_copy": "only one copy is in sync for 1 of 1"})
		c.wantOutput("exit 0", "policy set --keyspace orders min_copies=2")
		return func(a *advice) {
			a.run("writes_blocked", "cairn policy set")
			c.wantWrites("with fewer copies", true)
			a.says("single_copy", "Correct their problems")
			a.says("database_detached", "start the database")
			c.heal()
		}
	}},
	{map[string]string{"witness_shares_zone": "a witness shares its zone"}, func(c *witnessed) remedy {
		usual := c.witness.restartWithLocality("zone=a")
		return func(a *advice) {
			a.says("witness_shares_zone", "Start a node in a zone without a copy")
			c.witness.restartWithLocality(usual)
		}
	}},
}

func TestFaultsOfCopiesAreShownEverywhere(t *testing.T) {
	c := startWitnessedAgents(t, 4, "min_copies=1")
	runProblemCases(c.cluster, c, copyFaults)
}

var backupFaults = []problemCase[*backedUp]{
	{map[string]string{"drill_failed": "the restore drill of orders/0 .* rows are missing"}, func(c *backedUp) remedy {
		repair := c.atStep(shard.DrillRestore, loseRow)
		c.wantOutput("exit 4", "drill --only restore --yes")
		return func(a *advice) {
			a.says("drill_failed", "remove the cause")
			repair()
			a.run("drill_failed", "cairn drill", "--only", "--yes --only") // the answer to its question
		}
	}},
	{map[string]string{"archive_failing": "archiving fails: no space left"}, func(c *backedUp) remedy {
		c.locked(func() { c.archive.Failure = "no space left" })
		return func(a *advice) {
			a.says("archive_failing", "check the repository")
			c.locked(func() { c.archive.Failure = "" })
		}
	}},
	{map[string]string{"archive_lagging": "archiving is 1h.* behind"}, func(c *backedUp) remedy {
		c.locked(func() { c.archive.PendingSince = time.Now().Add(-time.Hour) })
		return func(a *advice) {
			a.says("archive_lagging", "check the repository")
			c.locked(func() { c.archive.PendingSince = time.Time{} })
		}
	}},
	{map[string]string{"backup_overdue": "the full backup that was due at .* is missing"}, func(c *backedUp) remedy {
		old := time.Now().Add(-72 * time.Hour)
		c.locked(func() { c.backups = []shard.Backup{{Name: "b1", Started: old, Finished: old}} })
		c.wantOutput("exit 0", "shard backup ls orders/0")
		c.wantOutput("exit 0", "policy set --keyspace orders full_backups=@daily")
		return func(a *advice) {
			defer c.completeBackups()()
			a.run("backup_overdue", "cairn shard backup create")
		}
	}},
	{map[string]string{"backup_failed": "cannot read the repository: access denied"}, func(c *backedUp) remedy {
		c.locked(func() { c.listError = errors.New("access denied") })
		c.startBackup(c.procs[0])("access denied")
		return func(a *advice) {
			a.says("backup_failed", "check the repository")
			c.locked(func() { c.listError = nil })
			defer c.completeBackups()()
			a.run("backup_failed", "cairn shard backup create")
		}
	}},
}

// completeBackups lets each backup succeed until stop is called.
func (c *backedUp) completeBackups() (stop func()) {
	stopped := make(chan struct{})
	go func() {
		for {
			select {
			case attempt := <-c.attempts:
				c.complete(attempt)
			case <-stopped:
				return
			}
		}
	}()
	return func() { close(stopped) }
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
	}, func(db *ailingDB) remedy {
		db.cluster.setConfig("orders", "commit_delay: 1ms")
		db.cluster.roll("1 of 1 nodes changed", "config rollout orders --force"+quick)
		db.isSick.Store(true)
		return func(a *advice) {
			a.run("copy_warning", "cairn shard show")
			a.says("database_unhealthy", "read the warnings of its copies")
			a.says("settings_differ", "restart")
			db.isSick.Store(false)
		}
	}},
	{map[string]string{"shard_hot": `orders/\d+ is hot`}, func(db *ailingDB) remedy {
		c := db.cluster
		c.wantOutput("exit 0", "policy set --keyspace orders split_load=20")
		routes, err := c.cairnClient(client.Config{}).ShardMap(c.t.Context(), "orders", "" /* cache */)
		mustDo(c.t, err)
		kv := shardkv.NewClient(routes)
		c.t.Cleanup(func() { kv.Close(); routes.Close() })
		c.repeat(func(ctx context.Context, _ int) error {
			_, _, err := kv.Get(ctx, "hot")
			return err
		})
		return func(a *advice) {
			a.says("shard_hot", "raise split_load")
			c.wantOutput("exit 0", "policy set --keyspace orders split_load=1000")
		}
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

// runProblemCases injects one fault after the other into a healthy cluster, and follows the advice for it.
func runProblemCases[C any](c *cluster, target C, cases []problemCase[C]) {
	c.awaitProblems(nil)
	for _, fault := range cases {
		follow := fault.inject(target)
		a := newAdvice(c, c.awaitProblems(fault.want))
		kinds := slices.Sorted(maps.Keys(fault.want))
		a.inspect(kinds)
		follow(a)
		a.wantFollowed(kinds)
		a.awaitNoProblems()
	}
}

// awaitProblems waits until a node shows the same problems in all places, including the wanted ones, and returns them.
// If want is nil, it waits until the node shows none.
func (c *cluster) awaitProblems(want map[string]string) (shown []problem) {
	c.t.Helper()
	c.eventually(3*time.Minute, func() (err error) {
		<-time.After(3 * time.Second) // each poll is expensive
		for _, p := range c.alive() {
			if counts := problemsInMetric(c.t, p); len(counts) > 0 {
				if shown, err = problemsInCommand(p); err != nil {
					return err
				}
				return compareProblems(p, shown, counts, want)
			}
		}
		return errors.New("no node exports cairn_problems")
	})
	return shown
}

// measurement matches the numbers in a text that are not part of a name. They may differ from one request to the next.
var measurement = regexp.MustCompile(` \d[\w.µ]*`)

func compareProblems(p *proc, inCommand []problem, counts map[string]int, want map[string]string) error {
	inREST, restErr := problemsInREST(p)
	inConsole, consoleErr := problemsInConsole(p)
	if err := errors.Join(restErr, consoleErr); err != nil {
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
