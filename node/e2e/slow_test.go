package e2e

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

// These tests slow a call of the storage to three times the limit that it has if it reports no progress.

// slowCluster is a cluster with the shard orders/0, whose databases run in the test's process.
type slowCluster struct {
	*cluster
	method   string
	duration time.Duration
	started  chan struct{} // gets a value when a slow call starts
	results  chan error    // of the slow calls

	stopAgents []func() // in the order of the nodes

	mu      sync.Mutex
	isSlow  bool
	refusal error // of each PrepareYield
	hangs   bool  // each PrepareYield waits until it is cancelled
	lags    bool  // each leader reports that its followers have not caught up

	fenceTime time.Duration // that each Fence takes; mu guards it
}

// slowDB is the sample database with one slow method, which reports its progress. A cancelled call loses its work.
type slowDB struct {
	*shardkv.DB
	cluster *slowCluster

	// cluster.mu guards these fields.
	notify func()
	done   int64
}

func (db *slowDB) work(ctx context.Context, method string) error {
	c := db.cluster
	var isSlow bool
	var notify func()
	c.locked(func() { isSlow, notify = c.isSlow && c.method == method, db.notify })
	if !isSlow {
		return nil
	}
	c.started <- struct{}{}
	for end := time.Now().Add(c.duration); time.Now().Before(end) && ctx.Err() == nil; <-time.After(time.Second) {
		c.locked(func() { db.done++ })
		notify()
	}
	c.locked(func() { db.done, c.isSlow = 0, false })
	notify()
	c.results <- ctx.Err()
	return ctx.Err()
}

func (db *slowDB) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	all, err := db.DB.Status(ctx, ids...)
	db.cluster.locked(func() {
		for i := range all {
			if db.done > 0 {
				all[i].Conditions = append(all[i].Conditions, shard.Condition{Kind: "slow", Done: db.done})
			}
			if db.cluster.lags {
				for j := range all[i].Followers {
					all[i].Followers[j].CaughtUp = false
				}
			}
		}
	})
	return all, err
}

func (db *slowDB) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
	var delay time.Duration
	db.cluster.locked(func() { delay = db.cluster.fenceTime })
	select {
	case <-time.After(delay):
		return db.DB.Fence(ctx, id, e)
	case <-ctx.Done():
		return shard.Held{}, ctx.Err()
	}
}

func (db *slowDB) Lead(ctx context.Context, c shard.Copy) error {
	db.cluster.locked(func() { db.notify = c.Notify })
	return db.DB.Lead(ctx, c)
}

func (db *slowDB) Follow(ctx context.Context, c shard.Copy) error {
	db.cluster.locked(func() { db.notify = c.Notify })
	return db.DB.Follow(ctx, c)
}

func (db *slowDB) PrepareYield(ctx context.Context, _ shard.ID, _ shard.Epoch, _ shard.Member) (err error) {
	var hangs bool
	db.cluster.locked(func() { err, hangs = db.cluster.refusal, db.cluster.hangs })
	if hangs {
		<-ctx.Done()
		return ctx.Err()
	}
	return cmp.Or(err, db.work(ctx, "PrepareYield"))
}

func (db *slowDB) SetPaused(context.Context, shard.ID, bool) error { return nil }

func (db *slowDB) PrepareCut(ctx context.Context, c shard.Cut) error {
	return cmp.Or(db.work(ctx, "PrepareCut"), db.DB.PrepareCut(ctx, c))
}

func (db *slowDB) SetAside(ctx context.Context, id shard.ID, note []byte) error {
	return cmp.Or(db.work(ctx, "SetAside"), db.DB.SetAside(ctx, id, note))
}

func (db *slowDB) Drop(ctx context.Context, id shard.ID) error {
	if err := db.work(ctx, "Drop"); err != nil {
		return err
	}
	return db.DB.Drop(ctx, id)
}

// startSlow starts three nodes, and lets db1 lead. The method is slow until its first call ends. Each node also gets
// an ordinary database for each of the other groups, which the caller creates.
func startSlow(t *testing.T, method string, duration time.Duration, flags string, otherGroups ...string) *slowCluster {
	needMachines(t)
	const nodes = 3
	c := &slowCluster{cluster: &cluster{t: t}, method: method, duration: duration, results: make(chan error, nodes)}
	c.started = make(chan struct{}, nodes)
	addrs, sockets := freeAddrs(t, 2*nodes), shortDir(t)
	for i, addr := range addrs[:nodes] {
		name, endpoint := fmt.Sprint("db", i+1), addrs[nodes+i]
		socket := filepath.Join(sockets, name)
		stop := serveAgent(t, socket, endpoint, func(s shard.Storage) shard.Storage {
			return &slowDB{DB: s.(*shardkv.DB), cluster: c}
		})
		c.stopAgents = append(c.stopAgents, stop)
		args := []string{
			"--name", name, "--join", strings.Join(addrs[:nodes], ","), "--bootstrap-expect", fmt.Sprint(nodes),
			"--agent", "group=orders,socket=" + socket + ",endpoint=" + endpoint,
		}
		for _, group := range otherGroups {
			socket, endpoint := socket+group, freeAddrs(t, 1)[0]
			serveAgent(t, socket, endpoint, func(s shard.Storage) shard.Storage { return s })
			args = append(args, "--agent", "group="+group+",socket="+socket+",endpoint="+endpoint)
		}
		p := newProc(t, name, addr, args...)
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitReplicated(nodes)
	c.awaitOutput(`(?s)(active.*){3}`, "node ls")
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput("exit 0", "shard-group create orders --shards 1 --wait "+flags)
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	c.awaitOutput(`(?s)(caught up.*){2}`, "shard show orders/0")
	c.locked(func() { c.isSlow = true })
	return c
}

func (c *slowCluster) locked(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

// wantCompletion runs a command, and checks that Cairn lets the slow call complete. It returns the command's output.
func (c *slowCluster) wantCompletion(command string) string {
	c.t.Helper()
	out, commandErr := run(c.duration+time.Minute, append(strings.Fields(command), "--host", c.procs[1].addr)...)
	select {
	case err := <-c.results:
		if err != nil {
			c.t.Fatalf("%s was cancelled while it made progress: %v\n%s%v", c.method, err, out, commandErr)
		}
	case <-time.After(c.duration + time.Minute):
		c.t.Fatalf("%s was not called\n%s%v", c.method, out, commandErr)
	}
	return fmt.Sprint(out, commandErr)
}

// The scheduler waits two minutes for a decision without progress.
func TestSlowPreparationOfDrainCompletes(t *testing.T) {
	c := startSlow(t, "PrepareYield", 6*time.Minute, "")
	c.wantCompletion("node drain db1 --wait")
	c.wantOutput(`led +db[23]`, "shard show orders/0")
	if events := c.cairn("events", "--all", "--group", "orders"); strings.Contains(events, "no progress") {
		t.Errorf("got a decision that was abandoned:\n%s", events)
	}
}

// A process that stops waits only ten seconds for hand-overs that make no progress.
func TestSlowPreparationDelaysStopOfNode(t *testing.T) {
	c := startSlow(t, "PrepareYield", 3*time.Minute, "")
	c.stopLeadingNode()
	c.wantHandOver()
}

func TestSlowPreparationDelaysLaterStopOfNode(t *testing.T) {
	c := startSlow(t, "PrepareYield", 40*time.Second, "")
	c.background(binary, "shard transfer orders/0 --to db2 --host "+c.procs[1].addr)
	<-c.started
	c.stopLeadingNode()
	c.wantHandOver()
}

func TestSlowPreparationDelaysStopOfAgent(t *testing.T) {
	c := startSlow(t, "PrepareYield", 3*time.Minute, "")
	c.stopAgents[0]()
	c.wantHandOver()
}

func TestRestartWaitsIfNodeFailsDuringSlowPreparation(t *testing.T) {
	c := startSlow(t, "PrepareYield", 3*time.Minute, "")
	c.wantOutput("started operation", "restart --nodes db1"+quick)
	<-c.started
	c.procs[2].kill()
	mustDo(t, <-c.results)
	c.awaitOutput(`led +db2`, "shard show orders/0")
	c.awaitOutput("db1 is not safe to stop", "op ls")
	if c.nodesThatLogged("stopping for a restart") > 0 {
		t.Fatal("db1 has stopped while db3 was down")
	}
	c.procs[2].start()
	c.awaitOutput("1 of 1 nodes changed", "op ls --all")
}

func TestSlowPreparationOfRestartCompletes(t *testing.T) {
	c := startSlow(t, "PrepareYield", 3*time.Minute, "")
	c.roll("1 of 1 nodes changed", "restart --nodes db1 --deadline 1m"+quick)
	c.wantHandOver()
}

func TestRestartOutlastsRefusedPreparations(t *testing.T) {
	c := startSlow(t, "", 0, "")
	c.locked(func() { c.refusal = errors.New("the checkpoint has failed") })
	c.roll("1 of 1 nodes changed", "restart --nodes db1"+quick)
}

// The longer a node runs after the rollout has permitted its stop, the likelier it is that another node has failed.
func TestRestartDoesNotRepeatHungPreparation(t *testing.T) {
	c := startSlow(t, "", 0, "")
	c.locked(func() { c.hangs = true })
	c.wantOutput("started operation", "restart --nodes db1"+quick)
	awaitLog := func(text string, count int) time.Time {
		c.eventually(3*time.Minute, func() error {
			if strings.Count(c.procs[0].log.String(), text) < count {
				return fmt.Errorf("db1 has not logged %q %d times", text, count)
			}
			return nil
		})
		return time.Now()
	}
	permittedAt := awaitLog("stopping for a restart", 1)
	wantWithin(t, "the stop", awaitLog("node started", 2).Sub(permittedAt), 5*time.Second)
	c.awaitOutput("1 of 1 nodes changed", "op ls --all")
}

// The failover of an asynchronous shard can lose writes, so a planned restart must not cause one.
func TestRestartWaitsForHandOverOfAsyncShard(t *testing.T) {
	c := startSlow(t, "", 0, "--replication async")
	c.locked(func() { c.refusal = errors.New("the checkpoint has failed") })
	const reason = "db1 does not stop, because it could not hand over the asynchronous shard orders/0"
	c.roll(reason+".*after 2m", "restart --nodes db1 --deadline 2m"+quick)
	if c.nodesThatLogged("stopping for a restart") > 0 {
		t.Fatal("db1 has stopped while it led the shard")
	}

	c.wantOutput("started operation", "restart --nodes db1"+quick)
	c.awaitOutput(reason, "op ls")
	c.locked(func() { c.refusal = nil })
	c.awaitOutput("1 of 1 nodes changed", "op ls --all")
	c.wantNoFailover()
}

func TestStopWaitsLongerForAsyncShard(t *testing.T) {
	c := startSlow(t, "", 0, "--replication async")
	c.refuseFor(30 * time.Second)
	c.stopLeadingNode()
	c.wantNoFailover()
}

func TestStopOfAgentWaitsLongerForAsyncShard(t *testing.T) {
	c := startSlow(t, "", 0, "--replication async")
	c.refuseFor(30 * time.Second)
	c.stopAgents[0]()
	c.wantNoFailover()
}

// Followers that are slower than the clients catch up only when the leader stops its writes.
func TestStopHandsAsyncShardToLaggingCopy(t *testing.T) {
	c := startSlow(t, "", 0, "--replication async")
	c.locked(func() { c.lags = true })
	c.stopLeadingNode()
	c.wantNoFailover()
}

func TestStopHandsOverOtherShardsBeforeStuckAsyncShard(t *testing.T) {
	c := startSlow(t, "", 0, "--replication async", "carts")
	c.wantOutput("exit 0", "shard-group create carts --shards 1 --wait")
	c.awaitOutput("exit 0", "shard transfer carts/0 --to db1")
	c.awaitOutput(`(?s)(caught up.*){2}`, "shard show carts/0")
	c.refuseFor(40 * time.Second)
	began := time.Now()
	mustDo(t, c.procs[0].cmd.Process.Signal(syscall.SIGTERM))
	c.awaitOutput(`led +db[23]`, "shard show carts/0")
	wantWithin(t, "the hand-over of the other shard", time.Since(began), 15*time.Second)
	c.procs[0].wait(time.Minute)
	c.wantNoFailover()
}

// A signal is an order, so the node obeys it in the end, and says what that can cost.
func TestStopGivesUpOnAsyncShard(t *testing.T) {
	c := startSlow(t, "", 0, "--replication async")
	c.refuseFor(time.Hour)
	mustDo(t, c.procs[0].cmd.Process.Signal(syscall.SIGTERM))
	c.procs[0].wait(2 * time.Minute)
	wantMatch(t, c.procs[0].log.String(), "a failover can lose the latest writes.*orders/0")
	c.awaitOutput(`led +db[23]`, "shard show orders/0")
}

// An operator who stops a whole database must not wait for successors that have stopped too.
func TestStopDoesNotWaitForAsyncShardWithoutSuccessor(t *testing.T) {
	c := startSlow(t, "", 0, "--replication async")
	c.stopAgents[2]()
	c.stopAgents[1]()
	began := time.Now()
	c.stopAgents[0]()
	wantWithin(t, "the stop", time.Since(began), 15*time.Second)
}

// refuseFor lets each PrepareYield fail for the given time.
func (c *slowCluster) refuseFor(d time.Duration) {
	c.locked(func() { c.refusal = errors.New("the checkpoint has failed") })
	end := time.AfterFunc(d, func() { c.locked(func() { c.refusal = nil }) })
	c.t.Cleanup(func() { end.Stop() })
}

func TestRefusedPreparationsDelayNoStop(t *testing.T) {
	c := startSlow(t, "", 0, "")
	c.locked(func() { c.refusal = errors.New("the checkpoint has failed") })
	c.procs[0].term()
	c.procs[0].start()
	c.awaitOutput(`(?s)led +db[23].*(caught up.*){2}`, "shard show orders/0")

	leader := 1
	if c.output(`led +db3`, "shard show orders/0") == nil {
		leader = 2
	}
	c.stopAgents[leader]()
	c.awaitOutput(fmt.Sprintf(`led +db[^%d]`, leader+1), "shard show orders/0")
}

// stopLeadingNode sends SIGTERM to db1, and waits until it has ended.
func (c *slowCluster) stopLeadingNode() {
	c.t.Helper()
	mustDo(c.t, c.procs[0].cmd.Process.Signal(syscall.SIGTERM))
	c.procs[0].wait(c.duration + time.Minute)
}

// wantHandOver waits until db1 has a successor, and checks that the slow call has led to that.
func (c *slowCluster) wantHandOver() {
	c.t.Helper()
	mustDo(c.t, <-c.results)
	c.wantNoFailover()
}

// wantNoFailover waits until db1 has a successor, and checks that db1 has handed over to it.
func (c *slowCluster) wantNoFailover() {
	c.t.Helper()
	c.awaitOutput(`led +db[23]`, "shard show orders/0")
	c.awaitOutput("planned hand-over from db1", "events --all --group orders")
	if events := c.cairn("events", "--all", "--group", "orders"); strings.Contains(events, "failover") {
		c.t.Errorf("got a failover:\n%s", events)
	}
}

// On an overloaded machine, even a call that finds its work done takes longer than the first attempts allow.
func TestFailoverCompletesIfEachFenceIsSlow(t *testing.T) {
	failOverWithSlowFences(t, 4500*time.Millisecond, time.Minute)
}

func TestFailoverCompletesIfEachFenceIsVerySlow(t *testing.T) {
	failOverWithSlowFences(t, 35*time.Second, 2*time.Minute)
}

func failOverWithSlowFences(t *testing.T, fenceTime, limit time.Duration) {
	c := startSlow(t, "", 0, "")
	c.locked(func() { c.fenceTime = fenceTime })
	c.procs[0].kill()
	began := time.Now()
	c.eventually(2*limit, func() error {
		<-time.After(time.Second)
		return c.output(`led +db[23]`, "shard show orders/0")
	})
	wantWithin(t, "the failover", time.Since(began), limit)
}

func TestSlowPreparationOfDrillCompletes(t *testing.T) {
	c := startSlow(t, "PrepareYield", 6*time.Minute, "")
	wantMatch(t, c.wantCompletion("drill --yes --only switchover"), "switchover +passed")
}

func TestSlowPreparationOfSplitCompletes(t *testing.T) {
	c := startSlow(t, "PrepareCut", 3*time.Minute, "--partition key")
	c.wantCompletion("shard split orders/0 --key m")
	c.awaitOutput("orders/2", "shard ls orders")
}

func TestSlowSettingAsideCompletes(t *testing.T) {
	c := startSlow(t, "SetAside", 15*time.Minute, "")
	c.wantCompletion("shard rebuild orders/0 --node db3")
	c.awaitOutput("db3 .*an operator has asked", "events --kind copy-set-aside")
}

func TestSlowDropCompletes(t *testing.T) {
	c := startSlow(t, "Drop", 15*time.Minute, "")
	c.wantCompletion("shard-group drop orders --yes-delete-all-of orders --force")
}
