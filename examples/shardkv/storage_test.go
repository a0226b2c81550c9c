package shardkv_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// copies are three databases with one shard. The test takes the role of Cairn.
type copies struct {
	*testing.T
	ctx     context.Context
	dbs     [3]*shardkv.DB
	goal    shard.Copy
	leader  *shardkv.DB
	expired atomic.Bool // the leader's lease has expired
}

func newCopies(t *testing.T) *copies {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	c := &copies{T: t, ctx: ctx}
	c.goal = shard.Copy{Members: make([]shard.Member, 3), Leads: func() bool { return !c.expired.Load() }}
	c.goal.HasLease = c.goal.Leads
	c.goal.HasLease = c.goal.Leads
	for i := range c.dbs {
		c.open(i, t.TempDir())
	}
	t.Cleanup(func() {
		cancel()
		for _, db := range c.dbs {
			c.check(db.Close())
		}
	})
	return c
}

func (c *copies) check(err error) {
	c.Helper()
	if err != nil {
		c.Fatal(err)
	}
}

// open replaces a database by the one in dir.
func (c *copies) open(i int, dir string) {
	if c.dbs[i] != nil {
		c.check(c.dbs[i].Close())
	}
	db, err := shardkv.Open(dir)
	c.check(err)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	c.check(err)
	go func() { _ = db.Serve(l) }()
	c.dbs[i], c.goal.Members[i] = db, shard.Member{Replica: uint64(i + 1), Endpoint: l.Addr().String(), Voter: true}
}

func (c *copies) goalOf(i int) shard.Copy {
	g := c.goal
	g.Replica, g.Members = uint64(i+1), slices.Clone(g.Members)
	return g
}

// elect starts the next epoch on the given copies.
func (c *copies) elect(leader int, followers ...int) {
	c.goal.Epoch++
	c.goal.Leader, c.leader = c.goal.Members[leader], c.dbs[leader]
	c.fence(leader, c.goal.Epoch)
	for _, i := range followers {
		c.follow(i)
	}
	c.check(c.leader.Lead(c.ctx, c.goalOf(leader)))
}

func (c *copies) follow(i int) { c.check(c.dbs[i].Follow(c.ctx, c.goalOf(i))) }

func (c *copies) fence(i int, e shard.Epoch) {
	_, err := c.dbs[i].Fence(c.ctx, 0, e)
	c.check(err)
}

func putRequest(key, value string) *kvpb.DoRequest {
	return &kvpb.DoRequest{Txn: &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(key), Value: []byte(value)}}}}
}

func (c *copies) put(key, value string) {
	if resp, err := c.leader.Do(c.ctx, putRequest(key, value)); !resp.GetResult().GetSucceeded() {
		c.Fatalf("put %s: got %v, %v, want success", key, resp, err)
	}
}

// putUnacknowledged writes a key, and expects no acknowledgement.
func (c *copies) putUnacknowledged(key string) {
	ctx, cancel := context.WithTimeout(c.ctx, 30*time.Millisecond)
	defer cancel()
	if resp, err := c.leader.Do(ctx, putRequest(key, "")); err == nil {
		c.Fatalf("put %s: got %v, want an unknown outcome", key, resp)
	}
}

func (c *copies) wantKeys(want ...string) {
	c.Helper()
	resp, err := c.leader.Do(c.ctx, &kvpb.DoRequest{Txn: &kvpb.Txn{ReadTo: []byte{0xff}}})
	c.check(err)
	var got []string
	for _, item := range resp.Result.GetItems() {
		got = append(got, string(item.Key))
	}
	if !slices.Equal(got, want) {
		c.Fatalf("got keys %v, want %v", got, want)
	}
}

func (c *copies) status(db *shardkv.DB) shard.Status {
	all, err := db.Status(c.ctx, 0)
	c.check(err)
	return all[0]
}

func (c *copies) awaitCaughtUp(i int, want bool) {
	c.Helper()
	await(c.T, c.ctx, fmt.Sprintf("CaughtUp of copy %d to be %t", i, want), func() bool {
		return slices.ContainsFunc(c.status(c.leader).Followers, func(f shard.Follower) bool {
			return f.Replica == uint64(i+1) && f.CaughtUp == want
		})
	})
}

func TestRestartKeepsFenceAndAcknowledgesAgain(t *testing.T) {
	dir := t.TempDir()
	c := newCopies(t)
	c.open(1, dir)
	c.goal.Epoch = 4
	c.elect(0, 1)
	c.put("key", "value")
	c.open(1, dir)
	if _, err := c.dbs[1].Fence(c.ctx, 0, 4); err == nil {
		t.Error("the copy accepted epoch 4 after epoch 5")
	}
	c.awaitCaughtUp(1, false)
	c.follow(1)
	_, err := c.leader.Yield(c.ctx, 0, 5, c.goal.Members[1])
	c.check(err)
	if got := c.status(c.leader).Bytes; got != 8 {
		t.Errorf("got %d bytes, want 8", got)
	}
}

// A node that missed the drop of a group still runs its copy, with the same shard, epoch and replica as a copy of the
// new group.
func TestCopyOfDroppedGroupDoesNotAcknowledge(t *testing.T) {
	c := newCopies(t)
	c.goal.GroupID, c.goal.Epoch, c.goal.Leader = 1, 1, c.goal.Members[0]
	c.follow(2)
	c.goal.GroupID, c.goal.Epoch = 2, 0
	c.elect(0, 1)
	c.put("a", "")
	c.fence(1, 2)
	ctx, cancel := context.WithTimeout(c.ctx, 300*time.Millisecond)
	defer cancel()
	if resp, err := c.leader.Do(ctx, putRequest("b", "")); err == nil {
		t.Errorf("put with only the old copy: got %v, want an unknown outcome", resp)
	}
	if got := c.status(c.dbs[2]).Held.Position; got.Offset != 0 {
		t.Errorf("the old copy is at %v, want no records", got)
	}
}

func TestLostCopyCountsOnlyWhenComplete(t *testing.T) {
	empty := t.TempDir()
	c := newCopies(t)
	c.elect(0, 1)
	c.put("a", strings.Repeat("x", 300_000)) // the snapshot has two parts
	c.put("b", "")
	c.open(1, empty)
	c.awaitCaughtUp(1, false)
	short, cancel := context.WithTimeout(c.ctx, 30*time.Millisecond)
	defer cancel()
	if c.leader.Confirm(short, c.goalOf(0)) == nil {
		t.Error("Confirm counted the acknowledgements of a lost disk")
	}
	c.goal.Members[1].Voter, c.goal.Members[2].Voter = false, false // only learners are throttled
	c.check(c.leader.Confirm(c.ctx, c.goalOf(0)))
	c.follow(2)
	c.awaitCaughtUp(2, true)
	c.check(c.leader.LimitCopying(c.ctx, shard.CopyRates{Send: 1, Receive: 1}))
	c.goal.Lost = true
	c.follow(1)
	c.goal.Lost = false
	partial := shard.Held{Position: c.status(c.leader).Held.Position}
	await(t, c.ctx, "the slow copy to report the leader's position", func() bool {
		return c.status(c.dbs[1]).Held == partial
	})
	c.awaitCaughtUp(1, false)
	c.check(c.leader.LimitCopying(c.ctx, shard.CopyRates{Send: 1 << 30, Receive: 1}))
	c.awaitCaughtUp(1, true)
	c.elect(1, 0)
	c.wantKeys("a", "b")
}

func TestFencedFollowerFallsBehindAndConfirmCommits(t *testing.T) {
	c := newCopies(t)
	c.elect(0, 1)
	c.fence(1, 2)
	c.putUnacknowledged("a")
	c.wantKeys()
	c.awaitCaughtUp(1, false)
	c.goal.Members = c.goal.Members[:1]
	c.check(c.leader.Confirm(c.ctx, c.goalOf(0)))
	c.wantKeys("a")
	c.expired.Store(true)
	c.wantKeys()
}

func TestLateYieldDoesNotStopLeader(t *testing.T) {
	c := newCopies(t)
	c.elect(0, 1)
	cancelled, cancel := context.WithCancel(c.ctx)
	cancel()
	if _, err := c.leader.Yield(cancelled, 0, 1, c.goal.Members[1]); err == nil {
		t.Error("a cancelled Yield succeeded")
	}
	c.put("a", "")
}

func TestDroppedCopyStaysEmpty(t *testing.T) {
	dir := t.TempDir()
	c := newCopies(t)
	c.open(1, dir)
	c.elect(0, 1)
	c.check(c.dbs[1].Drop(c.ctx, 0))
	c.putUnacknowledged("a")
	c.open(1, dir)
	if all, err := c.dbs[1].Status(c.ctx); len(all) != 0 || err != nil {
		t.Errorf("got %v, %v, want no copies", all, err)
	}
}

func TestDivergingTail(t *testing.T) {
	for _, async := range []bool{false, true} {
		t.Run(fmt.Sprint("async=", async), func(t *testing.T) {
			c := newCopies(t)
			c.goal.Mode.Async = async
			c.elect(0, 1)
			c.put("a", "")
			c.check(c.leader.Confirm(c.ctx, c.goalOf(0)))
			c.fence(1, 2)
			if async {
				c.put("tail", "")
			} else {
				c.putUnacknowledged("tail")
			}
			c.elect(1, 2)
			c.put("b", "")
			c.follow(0)
			_, err := c.leader.Yield(c.ctx, 0, 2, c.goal.Members[0])
			c.check(err)
			c.elect(0, 1)
			c.wantKeys("a", "b")
			_, file, _ := strings.Cut(c.status(c.leader).Divergence.SetAside, "records 3 to 3 are in ")
			// "tail" in base 64
			if saved, _ := os.ReadFile(file); strings.Contains(string(saved), "dGFpbA==") != async {
				t.Errorf("set aside %q in file %q, want the tail only in an async group", saved, file)
			}
		})
	}
}

// corrupting serves a database, but damages its snapshots.
type corrupting struct {
	*shardkv.DB
	kvpb.ShardKV_SnapshotServer
}

func (c corrupting) Snapshot(req *kvpb.SnapshotRequest, rpc kvpb.ShardKV_SnapshotServer) error {
	return c.DB.Snapshot(req, corrupting{nil, rpc})
}

func (c corrupting) Send(part *kvpb.SnapshotResponse) error {
	part.Items[0][2]++
	return c.ShardKV_SnapshotServer.Send(part)
}

func TestDamagedSnapshotIsReported(t *testing.T) {
	c := newCopies(t)
	c.elect(0, 1)
	c.put("a", "")
	c.damageSnapshots()
	c.follow(2)
	c.awaitChecksumFailure(2)
	c.goal.Leader = c.goal.Members[0]
	c.follow(2)
	c.awaitCaughtUp(2, true)
}

// Cairn calls Follow again after each failure, and each snapshot makes the leader read the whole shard.
func TestFailingSnapshotsBackOff(t *testing.T) {
	c := newCopies(t)
	c.elect(0, 1)
	c.put("a", "")
	c.damageSnapshots()
	start := time.Now()
	for range 4 {
		c.follow(2)
		c.awaitChecksumFailure(2)
	}
	if took, want := time.Since(start), 700*time.Millisecond; took < want {
		t.Errorf("four snapshots took %s, want pauses of at least %s", took, want)
	}
}

// damageSnapshots makes new followers reach the leader through a server that damages snapshots.
func (c *copies) damageSnapshots() {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	c.check(err)
	server := grpc.NewServer(grpc.WaitForHandlers(true))
	c.Cleanup(server.Stop)
	kvpb.RegisterShardKVServer(server, corrupting{DB: c.leader})
	go func() { _ = server.Serve(l) }()
	c.goal.Leader.Endpoint = l.Addr().String()
}

func (c *copies) awaitChecksumFailure(i int) {
	await(c.T, c.ctx, "a checksum failure", func() bool {
		return strings.Contains(c.status(c.dbs[i]).Conditions.Reason(shard.Down), "checksum")
	})
}
