package contract_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

// newCache is newDatabase for an asynchronous group with volatile copies.
func newCache(t *testing.T, size int) *database {
	d := startWrapped(t, size, func(f *faulty) shard.Storage {
		f.AllowVolatile()
		return f
	})
	d.fill(client.ShardGroupOptions{Async: true})
	return d
}

// detach stops the replication to a follower, and keeps its data.
func (d *database) detach(n *node) {
	f := d.storages[n]
	epoch := shard.Epoch(d.shard().ShardLeader.Epoch)
	d.await("the copy follows", func() bool { return f.with(nil).latest.Epoch == epoch })
	c := f.with(nil).latest
	c.Leader.Endpoint = "127.0.0.1:1"
	d.check(f.DB.Follow(d.ctx, c))
}

func (d *database) put(value string) {
	d.use(func(kv *shardkv.Client) { d.check(kv.Put(d.ctx, "key", []byte(value))) })
}

func (d *database) position(n *node) shard.Position {
	all, err := d.storages[n].DB.Status(d.ctx)
	d.check(err)
	if len(all) == 0 {
		return shard.Position{}
	}
	return all[0].Held.Position
}

// delayFence makes each Fence of a storage take some time.
func delayFence(delay time.Duration) func(*faults) {
	return func(f *faults) {
		f.before = func(ctx context.Context, call string) error {
			if call == "Fence" {
				select {
				case <-time.After(delay):
				case <-ctx.Done():
				}
			}
			return ctx.Err()
		}
	}
}

// crashServer lets a leader behave like a server that has restarted empty.
func (d *database) crashServer(leader *node) {
	d.storages[leader].with(func(f *faults) {
		f.lie = func(h *shard.Held) {
			*h = shard.Held{
				Whole:     true,
				Async:     shard.AsyncHeld{RolledBack: true},
				Candidacy: shard.Candidacy{Stamp: h.Candidacy.Stamp},
			}
		}
		f.report = func(s *shard.Status) { s.Conditions = shard.Failed("server crashed") }
	}).latest.Notify()
}

// The empty leader and the follower that lags answer first, and are a majority.
func TestReplicatedWriteSurvivesCrashOfLeader(t *testing.T) {
	d := newCache(t, 3)
	leader, followers, _ := d.roles()
	d.detach(followers[0])
	d.put("second")
	d.await("one follower has the write", func() bool { return d.position(followers[1]) == d.position(leader) })
	d.storages[followers[1]].with(delayFence(time.Second))
	d.crashServer(leader)
	d.awaitEvent(clusterpb.Kind_KIND_POSSIBLE_LOSS, "asynchronous replication")
	d.expect("second")
}

func TestElectionDoesNotWaitForServerThatLoads(t *testing.T) {
	d := newCache(t, 3)
	leader, followers, _ := d.roles()
	var timedOut atomic.Bool
	d.storages[leader].with(func(f *faults) {
		f.before = func(ctx context.Context, _ string) error {
			<-ctx.Done()
			timedOut.Store(true)
			return ctx.Err()
		}
	})
	d.crashServer(leader)
	began := time.Now()
	d.await("another copy serves", func() bool {
		a, b := d.storages[followers[0]].with(nil).latest, d.storages[followers[1]].with(nil).latest
		return a.HasLease != nil && a.HasLease() || b.HasLease != nil && b.HasLease()
	})
	t.Logf("the failover took %s", time.Since(began))
	if timedOut.Load() {
		t.Error("the election has waited until the call of the crashed server timed out")
	}
}

func TestCacheGetsLeaderAfterCrashOfAll(t *testing.T) {
	d := newCache(t, 3)
	d.kill(d.nodes...)
	d.start(d.nodes...)
	d.awaitEvent(clusterpb.Kind_KIND_POSSIBLE_LOSS, "even replicated writes may be missing")
	d.expect("first")
	d.await("no copy is rolled back any more", func() bool {
		for _, f := range d.storages {
			if all, _ := f.Status(d.ctx); len(all) == 0 || all[0].Held.Async.RolledBack {
				return false
			}
		}
		return true
	})
}

func TestFailedHandOverKeepsUnreplicatedWrites(t *testing.T) {
	d := newCache(t, 3)
	leader, followers, _ := d.roles()
	before := d.shard()
	ctx, cancel := context.WithCancel(d.ctx)
	defer cancel()
	f := d.storages[leader]
	epoch := f.with(nil).latest.Epoch
	d.await("the followers have caught up", func() bool { // the leader's first Confirm waits for that
		return d.position(followers[0]) == d.position(leader) && d.position(followers[1]) == d.position(leader)
	})
	d.detach(followers[0])
	d.detach(followers[1])
	d.put("second")
	f.with(func(faults *faults) {
		faults.report = func(s *shard.Status) {
			for i := range s.Followers {
				s.Followers[i].CaughtUp = true
			}
		}
		faults.before = func(_ context.Context, call string) error {
			if (call == "Yield" || call == "Lead") && f.with(nil).latest.Epoch == epoch {
				cancel()
				return errors.New("the server is demoted")
			}
			return nil
		}
	})
	go d.admin().TransferRange(ctx, &clusterpb.TransferRangeRequest{RangeId: before.RangeId, ToNode: followers[0].id})
	d.await("the next epoch begins", func() bool { return d.shard().ShardLeader.Epoch > before.ShardLeader.Epoch })
	d.expect("second")
}

func TestHungDiskKeepsAsyncLeaderUntilVoterHasAllWrites(t *testing.T) {
	d := newDatabase(t, 3, client.ShardGroupOptions{Async: true})
	leader, _, _ := d.roles()
	before := d.shard().ShardLeader.Epoch
	var caughtUp atomic.Bool
	led := d.storages[leader].with(func(f *faults) {
		f.hungDisk = true
		f.report = func(s *shard.Status) {
			for i := range s.Followers {
				s.Followers[i].CaughtUp = caughtUp.Load()
			}
		}
	}).latest
	led.Notify()
	d.await("the node reports the disk", func() bool {
		resp, _ := leader.admin.NodeStatus(d.ctx, &clusterpb.NodeStatusRequest{Shards: &clusterpb.ListShardsRequest{}})
		return strings.Contains(resp.String(), "check its disk")
	})
	d.expect("first")
	d.await("the leader has its lease, which a busy machine can interrupt", led.HasLease)
	if got := d.shard().ShardLeader.Epoch; got != before {
		t.Fatalf("got epoch %d, want that the leader of epoch %d stays", got, before)
	}
	caughtUp.Store(true)
	led.Notify()
	d.await("another copy leads", func() bool { return d.shard().ShardLeader.NodeId != leader.id })
}
