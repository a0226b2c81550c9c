package contract_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/shard"
)

func TestBrokenSuccessorDoesNotLead(t *testing.T) {
	t.Parallel()
	for name, breakIt := range map[string]func(*faulty){
		"cannot fence": func(f *faulty) { f.fail("Fence", "disk full") },
		"cannot lead":  func(f *faulty) { f.fail("Lead", "disk full") },
		"never answers": func(f *faulty) {
			f.with(func(f *faults) {
				f.before = func(ctx context.Context, _ string) error { <-ctx.Done(); return ctx.Err() }
			})
		},
		"lies": func(f *faulty) {
			f.with(func(f *faults) { f.lie = func(h *shard.Held) { h.Position.Epoch += 1000 } })
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := newDatabase(t, 3, client.ShardGroupOptions{})
			before := d.shard()
			_, followers, _ := d.roles()
			broken := followers[0]
			breakIt(d.storages[broken])
			ctx, cancel := context.WithCancel(d.ctx)
			defer cancel()
			go d.admin().TransferRange(ctx, &clusterpb.TransferRangeRequest{RangeId: before.RangeId, ToNode: broken.id})
			d.await("another copy leads at a later epoch", func() bool {
				l := d.shard().ShardLeader
				return l.Epoch > before.ShardLeader.Epoch && l.NodeId != broken.id
			})
			cancel()
			d.expect("first")
		})
	}
}

// If both followers counted as lost after their first Follow failed, no later leader could be chosen.
func TestCopyThatWasNeverCreatedIsNotLost(t *testing.T) {
	d := startDatabase(t, 3)
	var failed atomic.Int32
	for _, f := range d.storages {
		first := sync.OnceFunc(func() { failed.Add(1) })
		f.with(func(f *faults) {
			f.before = func(_ context.Context, call string) error {
				if call != "Follow" {
					return nil
				}
				first()
				return errors.New("not now")
			}
		})
	}
	d.create(client.ShardGroupOptions{})
	d.await("both followers have failed", func() bool { return failed.Load() >= 2 })
	leader, _, _ := d.roles()
	d.kill(leader)
	for _, f := range d.storages {
		f.with(func(f *faults) { f.before = nil })
	}
	d.expect("")
}

func TestFailedLeaderGivesUpItsEpoch(t *testing.T) {
	d := newDatabase(t, 3, client.ShardGroupOptions{})
	leader, _, _ := d.roles()
	led := d.storages[leader].with(func(f *faults) {
		f.report = func(s *shard.Status) { s.Conditions = shard.Failed("server crashed") }
	}).latest
	led.Notify()
	d.awaitEvent(clusterpb.Kind_KIND_REFUSED, "server crashed")
	d.await("another copy leads", func() bool { return d.shard().ShardLeader.NodeId != leader.id })
	if led.Leads != nil && led.Leads() {
		t.Error("the failed copy may still serve")
	}
	d.expect("first")
}

func TestRefusedCopyGoesElsewhere(t *testing.T) {
	d := newDatabase(t, 5, client.ShardGroupOptions{})
	_, _, spares := d.roles()
	var refuser atomic.Pointer[node] // the planner's first choice
	for _, n := range spares {
		d.storages[n].with(func(f *faults) {
			f.before = func(_ context.Context, call string) error {
				refuser.CompareAndSwap(nil, n)
				if call == "Follow" && refuser.Load() == n {
					return errors.New("tablespace is missing")
				}
				return nil
			}
		})
	}
	_, err := d.admin().SetPolicy(d.ctx, &clusterpb.SetPolicyRequest{
		Keyspace: group, Policy: &metapb.PolicyRecord{Generation: 1, Placement: &metapb.PlacementPolicy{Replicas: 4}},
	})
	d.check(err)
	d.awaitEvent(clusterpb.Kind_KIND_REFUSED, "tablespace is missing")
	// Check the explanation at once, because a new scheduler would not know of the refusal.
	d.awaitWhy("refused the copy: tablespace is missing")
	d.awaitSpares(refuser.Load())
	d.expect("first")
}

func TestCopyingShowsProgressAndYieldsToSlowClients(t *testing.T) {
	d := newDatabase(t, 4, client.ShardGroupOptions{})
	leader, followers, spares := d.roles()
	for _, f := range d.storages {
		f.with(func(f *faults) {
			f.latency = time.Millisecond
			f.report = func(s *shard.Status) {
				s.Bytes = 100 << 20
				for i, other := range s.Followers {
					if other.Replica > 3 {
						s.Followers[i].CaughtUp, s.Followers[i].BytesLeft = false, 30<<20
					}
				}
			}
		})
	}
	source, receiver := d.storages[leader], d.storages[spares[0]]
	awaitLimit := func(mib int64) {
		t.Helper()
		d.await(fmt.Sprintf("both ends copy at %d MiB/s", mib), func() bool {
			return source.with(nil).rates.Send == mib<<20 && receiver.with(nil).rates.Receive == mib<<20
		})
	}
	awaitLimit(8) // both have measured their normal latency; before that, they count as idle and have no limit
	d.move(leader, followers[0], spares[0])
	d.awaitWhy("sent 70 of 100 MiB")
	for _, end := range []*faulty{source, receiver} {
		awaitLimit(64)
		end.with(func(f *faults) { f.latency = time.Second })
		awaitLimit(8)
		if end == source {
			d.await("the slow source does not limit what the receiver sends to others", func() bool {
				return receiver.with(nil).rates == shard.CopyRates{Send: 64 << 20, Receive: 8 << 20}
			})
		}
		end.with(func(f *faults) { f.latency = time.Millisecond })
	}
	for _, f := range d.storages {
		f.with(func(f *faults) { f.report = nil })
	}
	d.awaitSpares(followers[1])
	d.awaitEvent(clusterpb.Kind_KIND_COPY_DELETED, "")
}

func TestPausedShardKeepsItsLeader(t *testing.T) {
	d := newDatabase(t, 3, client.ShardGroupOptions{})
	pause := func(paused bool) {
		d.await("the setting is changed", func() bool {
			_, err := d.admin().ChangeShard(d.ctx, &clusterpb.ChangeShardRequest{Group: group, Paused: &paused})
			return err == nil
		})
	}
	pause(true)
	d.awaitWhy("the shard is paused")
	leader, _, _ := d.roles()
	d.kill(leader)
	d.expectNoLeader()
	d.start(leader)
	d.expect("first")
	if got, _, _ := d.roles(); got != leader {
		t.Errorf("got leader %d, want %d", got.id, leader.id)
	}
	d.kill(leader)
	pause(false)
	d.expect("first")
}

func TestLostMajorityWaitsForOperator(t *testing.T) {
	d := newDatabase(t, 3, client.ShardGroupOptions{})
	accept := &clusterpb.ChangeShardRequest{Group: group, AcceptLoss: new(true)}
	if _, err := d.admin().ChangeShard(d.ctx, accept); status.Code(err) != codes.FailedPrecondition {
		t.Fatalf("accepting the loss of a healthy shard: got %v, want a refusal", err)
	}
	_, followers, _ := d.roles()
	d.kill(d.nodes...)
	for _, n := range followers {
		d.check(os.RemoveAll(filepath.Join(n.dir, "data")))
	}
	d.start(d.nodes...)
	d.expectNoLeader()
	_, err := d.admin().ChangeShard(d.ctx, accept)
	d.check(err)
	d.expect("first")
	d.awaitEvent(clusterpb.Kind_KIND_POSSIBLE_LOSS, "an operator accepted")
	d.awaitEvent(clusterpb.Kind_KIND_COPY_LOST, "")
	d.awaitReplicated()
}

func TestAsyncFailoverReportsPossibleLoss(t *testing.T) {
	d := newDatabase(t, 3, client.ShardGroupOptions{Async: true})
	leader, _, _ := d.roles()
	if !d.storages[leader].with(nil).latest.Mode.Async {
		t.Error("the storage does not know that its group is async")
	}
	d.kill(leader)
	d.awaitEvent(clusterpb.Kind_KIND_POSSIBLE_LOSS, "asynchronous replication")
}

func TestOnlyClaimedDataIsDeleted(t *testing.T) {
	d := newDatabase(t, 4, client.ShardGroupOptions{})
	leader, followers, spares := d.roles()
	n := followers[1]
	const unknown = 77
	stray := d.storages[n].with(nil).latest
	stray.ID = unknown
	d.check(d.storages[n].DB.Follow(d.ctx, stray))
	d.storages[n].fail("Drop", "not now")
	d.move(leader, followers[0], spares[0])
	d.awaitSpares(n)
	d.kill(n)
	d.start(n)
	d.awaitEvent(clusterpb.Kind_KIND_COPY_UNKNOWN, "")
	d.awaitEvent(clusterpb.Kind_KIND_COPY_DELETED, "")
	if left, err := d.storages[n].Status(d.ctx); err != nil || len(left) != 1 || left[0].ID != unknown {
		t.Errorf("got copies %+v and error %v, want only shard %d", left, err, unknown)
	}
}

// A Fence claims data that is older than the group, so the advice to drop the group must not promise to keep it.
func TestAdviceForSeveralDatabasesWarnsOfDeletion(t *testing.T) {
	d := startDatabase(t, 3)
	for _, f := range d.storages {
		d.check(f.DB.Follow(d.ctx, shard.Copy{Leader: shard.Member{Endpoint: "127.0.0.1:1"}}))
		f.with(func(f *faults) { f.lie = func(h *shard.Held) { h.Position = shard.Position{Epoch: 1, Offset: 9} } })
	}
	d.create(client.ShardGroupOptions{})
	var advice string
	d.await("a copy reports several databases", func() bool {
		resp, _ := d.admin().ListShards(d.ctx, &clusterpb.ListShardsRequest{Group: group, Limit: 1})
		advice = resp.String()
		return strings.Contains(advice, "several nodes have a database")
	})
	_, err := d.admin().DropKeyspace(d.ctx, &clusterpb.DropKeyspaceRequest{Name: group, Force: true})
	d.check(err)
	d.await("a database is deleted", func() bool {
		return slices.ContainsFunc(d.nodes, func(n *node) bool {
			left, err := d.storages[n].Status(d.ctx)
			return err == nil && len(left) == 0
		})
	})
	if !strings.Contains(advice, "may delete them") {
		t.Errorf("got %s, want a warning that the databases may be deleted", advice)
	}
}

func TestRecreatedGroupStartsEmpty(t *testing.T) {
	d := newDatabase(t, 3, client.ShardGroupOptions{})
	slow := d.storages[d.nodes[0]]
	slow.fail("Drop", "not now")
	_, err := d.admin().DropKeyspace(d.ctx, &clusterpb.DropKeyspaceRequest{Name: group, Force: true})
	d.check(err)
	d.create(client.ShardGroupOptions{})
	d.expect("")
	slow.with(func(f *faults) { f.before = nil })
	d.awaitReplicated()
	d.kill(d.nodes[1])
	d.expect("")
}
