package route_test

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/route"
)

// layout divides a keyspace into ranges, and splits and merges them with increasing generations.
type layout struct {
	current []*metapb.RangeDescriptor // ordered by span
	past    []*metapb.RangeDescriptor
	next    base.RangeID
}

func (l *layout) split(t *rapid.T) {
	i := rapid.IntRange(0, len(l.current)-1).Draw(t, "range")
	at := rapid.SliceOfN(rapid.ByteRange('a', 'e'), 1, 3).Draw(t, "at")
	if !desc.Contains(l.current[i], base.KeyspaceDefault, at) || string(l.current[i].Start) == string(at) {
		return
	}
	left, right := desc.Clone(l.current[i]), desc.Clone(l.current[i])
	left.End, right.Start = at, at
	left.Generation++
	right.Generation++
	right.RangeId = uint64(l.next)
	l.next++
	l.past = append(l.past, l.current[i])
	l.current = append(l.current[:i:i], append([]*metapb.RangeDescriptor{left, right}, l.current[i+1:]...)...)
}

// TestCacheConverges: the cache receives current and outdated descriptors in any order. It never replaces a newer
// descriptor by an older one, has no overlapping ones, and respects its limit. After all current descriptors, it finds
// every key.
func TestCacheConverges(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		l := &layout{current: []*metapb.RangeDescriptor{desctest.First(10, base.KeyspaceDefault)}, next: 11}
		limit := rapid.IntRange(1, 30).Draw(t, "limit")
		c := route.NewCache(limit)
		for range rapid.IntRange(1, 30).Draw(t, "moves") {
			switch rapid.IntRange(0, 3).Draw(t, "move") {
			case 0:
				l.split(t)
			case 1:
				if len(l.past) > 0 {
					c.Put(rapid.SampledFrom(l.past).Draw(t, "past"))
				}
			case 2:
				d := rapid.SampledFrom(l.current).Draw(t, "now")
				c.Put(d)
				if got := c.Find(base.KeyspaceDefault, d.Start); !desc.Equal(got, d) {
					t.Fatalf("after Put(%s): Find returned %s", desc.Format(d), desc.Format(got))
				}
				if got := c.ByID(base.RangeID(d.RangeId)); !desc.Equal(got, d) {
					t.Fatalf("after Put(%s): the cache has the older %s", desc.Format(d), desc.Format(got))
				}
			case 3:
				c.Drop(rapid.SampledFrom(append(l.past, l.current...)).Draw(t, "dropped"))
			}
			sound(t, c, limit)
		}
		for _, d := range l.current {
			c.Put(d)
		}
		for _, d := range l.past {
			if len(l.current) <= limit && c.Put(d) {
				t.Fatalf("the cache replaced a newer descriptor by %s", desc.Format(d))
			}
		}
		sound(t, c, limit)
		for _, d := range l.current {
			if got := c.Find(base.KeyspaceDefault, d.Start); len(l.current) <= limit && !desc.Equal(got, d) {
				t.Fatalf("with all descriptors: got %s, want %s", desc.Format(got), desc.Format(d))
			}
		}
	})
}

func sound(t *rapid.T, c *route.Cache, limit int) {
	all := c.All()
	if len(all) > limit || len(all) != c.Len() {
		t.Fatalf("got %d descriptors, which exceeds the limit of %d", len(all), limit)
	}
	for i, a := range all {
		for _, b := range all[:i] {
			if desc.Overlap(a, b) || a.RangeId == b.RangeId {
				t.Fatalf("descriptors overlap: %s and %s", desc.Format(b), desc.Format(a))
			}
		}
	}
}

// TestLookupIsBounded: a lookup ends after a limited number of requests, with a range that contains the key or with an
// error, whatever the responses are.
func TestLookupIsBounded(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := route.NewCache(8)
		any := rapid.Custom(func(t *rapid.T) *metapb.RangeDescriptor {
			d := desctest.First(base.RangeID(rapid.IntRange(1, 5).Draw(t, "range")),
				base.KeyspaceID(rapid.IntRange(1, 4).Draw(t, "keyspace")))
			d.Generation = rapid.Uint64Range(0, 5).Draw(t, "generation") // 0 is invalid
			if rapid.Bool().Draw(t, "cut") {
				d.Start = rapid.SliceOfN(rapid.Byte(), 0, 3).Draw(t, "start")
				d.End = rapid.SliceOfN(rapid.Byte(), 0, 3).Draw(t, "end")
			}
			return d
		})
		ks, key := base.KeyspaceID(rapid.IntRange(1, 4).Draw(t, "keyspace")),
			rapid.SliceOfN(rapid.Byte(), 0, 2).Draw(t, "key")
		l := route.NewLookup(c, ks, key)
		for asked := 0; ; asked++ {
			q := l.Next()
			if q.Found != nil && !desc.Contains(q.Found, ks, key) {
				t.Fatalf("found %s for key %q", desc.Format(q.Found), key)
			}
			if q.Found != nil || q.Failed != nil {
				return
			}
			if asked == route.MaxLookupQuestions {
				t.Fatal("too many requests")
			}
			ds := rapid.SliceOfN(any, 0, 3).Draw(t, "answer")
			if rapid.Bool().Draw(t, "refused") {
				l.Moved(ds...)
			} else {
				l.Learn(ds...)
			}
		}
	})
}

// TestIndexIsReadRarelyWithoutLeader: while a range has no leader, the index is read again at most once per
// RefreshAfter, regardless of the number of requests, and not before that time has passed. If the range stays without a
// leader, the index is read.
func TestIndexIsReadRarelyWithoutLeader(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := route.NewCache(4)
		d := desctest.First(10, base.KeyspaceDefault)
		c.Put(d)
		var (
			now   = base.Instant(rapid.Int64Range(0, 1<<40).Draw(t, "now"))
			began = base.Never // start of the uninterrupted refusals
			last  = now.Add(-route.RefreshAfter)
		)
		for range rapid.IntRange(1, 60).Draw(t, "events") {
			now = now.Add(time.Duration(rapid.Int64Range(0, int64(route.RefreshAfter)).Draw(t, "later")))
			if rapid.IntRange(0, 9).Draw(t, "served") == 0 {
				c.ClearSuspect(d)
				began = base.Never
				continue
			}
			began = min(began, now)
			asks := c.MarkSuspect(d, now)
			if since := now.Sub(max(began, last)); asks != (since >= route.RefreshAfter) {
				t.Fatalf("%s after the first refusal or the last read: got %v for reading the index", since, asks)
			}
			if asks {
				last = now
			}
			if c.MarkSuspect(desc.Clone(d), now.Add(10*route.RefreshAfter)) {
				t.Fatal("a range that is not cached was marked as suspect")
			}
		}
	})
}

// TestAttemptsReachAllReplicas: while no node leads the range, the attempts of a request go to every node that may have
// a replica, in turn. They go to the requesting node only if it has a replica or is in the descriptor, or if there is
// no other node.
func TestAttemptsReachAllReplicas(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		d := desctest.First(10, base.KeyspaceDefault)
		d.Replicas = nil
		for i, n := range rapid.SliceOfNDistinct(rapid.Uint64Range(1, 6), 1, 6, rapid.ID).Draw(t, "nodes") {
			d.Replicas = append(d.Replicas, &metapb.Replica{
				ReplicaId: uint64(i + 1),
				NodeId:    n,
				Role: rapid.SampledFrom([]metapb.ReplicaRole{
					metapb.ReplicaRole_REPLICA_ROLE_VOTER, metapb.ReplicaRole_REPLICA_ROLE_LEARNER}).Draw(t, "role"),
			})
		}
		own := route.LocalReplica{
			Node:        base.NodeID(rapid.IntRange(1, 6).Draw(t, "own")),
			Initialized: rapid.Bool().Draw(t, "has"),
			Leader:      base.NodeID(rapid.IntRange(0, 8).Draw(t, "leader")),
		}
		var r route.Retry
		step := func(err error) base.NodeID {
			to := r.Target(d, own)
			r, _ = r.After(err)
			return to
		}
		for range rapid.IntRange(0, 20).Draw(t, "before") {
			step(rapid.SampledFrom([]error{
				&base.NotLeader{}, &base.NotLeader{HintNode: 9}, &base.RangeMoved{},
				&base.Throttled{}, &route.NoRange{},
			}).Draw(t, "refusal"))
		}
		step(&base.NotLeader{}) // consumes the hint, if there was one
		asked := map[base.NodeID]bool{}
		for range (len(d.Replicas) + 1) * (len(d.Replicas) + 1) {
			asked[step(&base.NotLeader{})] = true
		}
		for _, rep := range d.Replicas {
			n := base.NodeID(rep.NodeId)
			alone := len(d.Replicas) == 1
			if want := n != own.Node || own.Initialized || alone; asked[n] != want &&
				!(own.Initialized && own.Leader == n) {
				t.Errorf("%s of %s: got %v requests (local replica %+v)", n, desc.Format(d), asked[n], own)
			}
		}
		if own.Initialized && own.Leader != 0 && !asked[own.Leader] {
			t.Errorf("no request to the leader known to the local replica: %v (local replica %+v)", asked, own)
		}
		if !own.Initialized && asked[own.Node] && desc.ReplicaOn(d, own.Node) == nil {
			t.Errorf("the requesting node has no replica, but sent a request to itself: %v", asked)
		}
	})
}
