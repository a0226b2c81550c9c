package e2e

import (
	"fmt"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// These tests check that timers continue when the leader changes. They wait for timers, because time is their subject.

// transferTo makes a process the leader of a range.
func (c *cluster) transferTo(p *proc, id string) {
	c.t.Helper()
	c.want(p, "range", "transfer", "--range", id, "--to", fmt.Sprint("n", c.nodeOf(p)))
}

// wantRemaining checks that a lease has the rest of its TTL, and at most slack more.
func (l *leasedKey) wantRemaining(when string, slack time.Duration) {
	l.t.Helper()
	var got *clientv3.LeaseTimeToLiveResponse
	eventually(l.t, time.Minute, func() (err error) {
		got, err = l.client.TimeToLive(l.t.Context(), l.id)
		return err
	})
	added := time.Since(l.requestedAt) - time.Duration(got.GrantedTTL-got.TTL)*time.Second
	l.t.Logf("%s: the lease has gained %s", when, added)
	if got.TTL < 0 || added < -time.Second || added > slack { // TTL is rounded down
		l.t.Errorf("%s: got %d s to live, which is a gain of %s, want at most %s", when, got.TTL, added, slack)
	}
}

func TestTransfersKeepRemainingTimeOfLeases(t *testing.T) {
	c := startCluster(t, 3)
	ctx, cl := t.Context(), c.client()
	const ttl = 8 * time.Second
	for _, every := range []time.Duration{4 * time.Second, 500 * time.Millisecond} {
		c.transferTo(c.procs[0], "4")
		renewed, abandoned := putLeasedKey(t, ctx, cl, "renewed", 6), putLeasedKey(t, ctx, cl, "abandoned", 8)
		_, err := cl.KeepAliveOnce(ctx, abandoned.id)
		mustDo(t, err)
		var transfers time.Duration // the time without a leader does not count against a lease
		for i := 1; abandoned.exists(ctx) && time.Since(abandoned.requestedAt) < 3*ttl; {
			<-time.After(50 * time.Millisecond)
			if time.Since(abandoned.requestedAt) > time.Duration(i)*every {
				renewed.requestedAt = time.Now()
				_, err := cl.KeepAliveOnce(ctx, renewed.id)
				mustDo(t, err)
				c.transferTo(c.procs[i%3], "4")
				renewed.wantRemaining("renewed before a transfer", time.Second)
				transfers += time.Since(renewed.requestedAt)
				i++
			}
		}
		lived := time.Since(abandoned.requestedAt)
		t.Logf("a transfer every %s: a lease of %s lived for %s", every, ttl, lived)
		if lived < ttl || lived > ttl+min(time.Second+transfers, ttl/2) {
			t.Errorf("a transfer every %s: the lease lived for %s, want %s", every, lived, ttl)
		}
	}
}

func TestFailoversAddBoundedTimeToLeases(t *testing.T) {
	c := startCluster(t, 3)
	l := putLeasedKey(t, t.Context(), c.client(), "event", 3600)
	restart := func(procs ...*proc) {
		for _, p := range procs {
			p.kill()
		}
		for _, p := range procs {
			p.start()
		}
		c.waitReplicated(3)
	}
	for range 3 {
		<-time.After(20 * time.Second)
		restart(c.leader())
	}
	l.wantRemaining("three failovers", 15*time.Second)
	<-time.After(20 * time.Second)
	restart(c.procs...)
	l.wantRemaining("a restart of all nodes", 25*time.Second)

	l.requestedAt = time.Now()
	_, err := l.client.KeepAliveOnce(t.Context(), l.id)
	mustDo(t, err)
	restart(c.procs...)
	l.wantRemaining("renewed just before a crash", 10*time.Second)
}

func TestSplitAndMergeKeepRemainingTimeOfLeases(t *testing.T) {
	c, bound := startKeyspaces(t)
	cl := c.client(bound...)
	// The key of the first lease is in the first range, whose clock so gets ahead of that of the last range.
	var leases []*leasedKey
	for _, id := range []int64{'a' << 56, 'z' << 56} {
		leases = append(leases, &leasedKey{t: t, client: cl, id: clientv3.LeaseID(id), requestedAt: time.Now()})
		_, err := clientv3.RetryLeaseClient(cl).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: id, TTL: 100})
		mustDo(t, err)
		<-time.After(15 * time.Second)
	}
	c.cairn("range", "split", "--keyspace", "shards", "--key", "y")
	leases[1].wantRemaining("a split", 4*time.Second)
	for _, key := range []string{"p", "g", "a"} {
		c.cairn("range", "merge", "--keyspace", "shards", "--key", key)
	}
	for _, l := range leases {
		l.wantRemaining("merges", 8*time.Second)
	}
}

func TestDeadNodeFailsUnderChangingLeaders(t *testing.T) {
	c := startCluster(t, 3)
	c.cairn("policy", "set", "replace_after=30s")
	c.procs[2].kill()
	hasFailed := func() bool {
		s, err := c.status(c.procs[0])
		mustDo(t, err)
		return slices.ContainsFunc(s.Nodes, func(n statusNode) bool { return n.State == "failed" })
	}
	killedAt := time.Now()
	for i := 0; !hasFailed(); i++ {
		if time.Since(killedAt) > time.Minute {
			t.Fatal("the node has not failed after a minute, want 30 s")
		}
		c.transferTo(c.procs[i%2], "3")
		<-time.After(9 * time.Second)
	}
	if took := time.Since(killedAt); took < 30*time.Second {
		t.Errorf("the node has failed after %s, want at least 30 s", took)
	}
}
