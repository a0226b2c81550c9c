package maintenance

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/retention"
	"github.com/cairndb/cairn/raftgroup"
)

// retentionWorld implements the store and the router. It has the replicas of node 1, and records the requested
// compactions.
type retentionWorld struct {
	t     *testing.T
	mu    sync.Mutex
	began time.Time
	views map[base.RangeID]*apply.View
	lead  map[base.RangeID]base.NodeID
	err   error // returned by compactions, if set

	requested []string
}

func (w *retentionWorld) Ranges() []base.RangeID {
	return []base.RangeID{base.RangeSys, base.RangeDefault, 100, 101}
}

func (w *retentionWorld) State(id base.RangeID) (raftgroup.StateChange, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return raftgroup.StateChange{LeaderNode: w.lead[id], Descriptor: w.views[id].Descriptor}, true
}

func (w *retentionWorld) View(id base.RangeID) *apply.View {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.views[id]
}

func (w *retentionWorld) Now() base.Instant { return base.Instant(time.Since(w.began)) }

func (w *retentionWorld) SinceCreation() int64 {
	return (time.Hour + time.Since(w.began)).Microseconds()
}

func (w *retentionWorld) Write(
	_ context.Context, ks base.KeyspaceID, key []byte, cmd *kvpb.Command,
) (proto.Message, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, v := range w.views {
		if desc.Contains(v.Descriptor, ks, key) {
			return nil, w.compact(v.Descriptor, cmd)
		}
	}
	return nil, fmt.Errorf("no range of %s holds %q", ks, key)
}

func (w *retentionWorld) compact(r *metapb.RangeDescriptor, cmd *kvpb.Command) error {
	req := &pb.CompactionRequest{}
	if err := proto.Unmarshal(cmd.GetCompaction(), req); err != nil {
		return err
	}
	w.requested = append(w.requested, fmt.Sprintf("%s at %d", base.RangeID(r.RangeId), req.Revision))
	if w.err == nil {
		v := *w.views[base.RangeID(r.RangeId)]
		v.Counters.Compacted = base.Revision(req.Revision)
		w.views[base.RangeID(r.RangeId)] = &v
	}
	return w.err
}

// expectCompactions checks the compactions requested since the previous call, in any order. Repeated ones count once.
func (w *retentionWorld) expectCompactions(when string, want ...string) {
	w.t.Helper()
	w.mu.Lock()
	defer w.mu.Unlock()
	slices.Sort(w.requested)
	slices.Sort(want)
	if got := slices.Compact(w.requested); !slices.Equal(got, want) {
		w.t.Errorf("%s: got compactions %q, want %q", when, got, want)
	}
	w.requested = nil
}

// pass advances the simulated clock of synctest by d.
func pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func newRetentionWorld(t *testing.T) *retentionWorld {
	w := &retentionWorld{
		t:     t,
		began: time.Now(),
		views: map[base.RangeID]*apply.View{},
		lead:  map[base.RangeID]base.NodeID{},
	}
	for id, ks := range map[base.RangeID]base.KeyspaceID{
		base.RangeSys:     base.KeyspaceSys,
		base.RangeDefault: base.KeyspaceDefault,
		100:               100,
		101:               101,
	} {
		w.views[id] = &apply.View{
			Descriptor: &metapb.RangeDescriptor{RangeId: uint64(id), KeyspaceId: uint64(ks)},
			Counters:   eval.Counters{Revision: 42, Compacted: -1},
		}
		w.lead[id] = 1
	}
	w.lead[101] = 2
	return w
}

// A single keyspace is compacted although no node leads it for a whole period.
func TestRetentionOutlastsLeaderChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newRetentionWorld(t)
		w.lead[base.RangeDefault], w.lead[100] = 2, 2
		r, err := NewRetention(RetentionConfig{
			Policy: retention.Policy{Mode: retention.Periodic, Period: 10 * time.Second}, Node: 1, Store: w, Router: w,
			Engine: engine.NewMem(),
		})
		must(t, err)
		r.Start()
		defer r.Stop()
		pass(15500 * time.Millisecond)
		w.expectCompactions("as a follower")
		w.mu.Lock()
		w.lead[base.RangeDefault] = 1
		w.mu.Unlock()
		pass(time.Second)
		w.expectCompactions("as the new leader", "r4 at 42")
	})
}

// A single keyspace is compacted although its node never runs for a whole period.
func TestRetentionOutlastsRestarts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, disk := newRetentionWorld(t), engine.NewMem()
		w.lead[100] = 2
		for range 3 {
			w.expectCompactions("within the period")
			r, err := NewRetention(RetentionConfig{
				Policy: retention.Policy{Mode: retention.Periodic, Period: 10 * time.Second},
				Node:   1, Store: w, Router: w, Engine: disk,
			})
			must(t, err)
			r.Start()
			pass(4500 * time.Millisecond)
			r.Stop()
		}
		w.expectCompactions("after the period", "r4 at 42")
	})
}

// Only ranges of clients' keyspaces that this node leads are compacted. A failed compaction is tried again.
func TestRetentionCompactsLedRanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newRetentionWorld(t)
		r, err := NewRetention(RetentionConfig{
			Policy: retention.Policy{Mode: retention.Periodic, Period: 10 * time.Second}, Node: 1, Store: w, Router: w,
			Engine: engine.NewMem(),
		})
		must(t, err)
		w.err = errors.New("no leader")
		r.Start()
		defer r.Stop()
		pass(11500 * time.Millisecond)
		w.expectCompactions("without a leader", "r4 at 42", "r100 at 42")
		w.mu.Lock()
		w.err = nil
		w.mu.Unlock()
		pass(time.Second)
		w.expectCompactions("with a leader again", "r4 at 42", "r100 at 42")
		pass(time.Minute)
		w.expectCompactions("without new writes")
	})
}

func TestRetentionAcceptsClientsCompaction(t *testing.T) {
	w := newRetentionWorld(t)
	w.err = rpctypes.ErrGRPCCompacted
	r, err := NewRetention(RetentionConfig{
		Policy: retention.Policy{Mode: retention.Revision, Revisions: 10},
		Node:   1,
		Store:  w,
		Router: w,
		Engine: engine.NewMem(),
	})
	must(t, err)
	if err := r.compact(retention.Decision{ID: base.RangeDefault, Revision: 32}); err != nil {
		t.Errorf("revision that a client has compacted: got error %v, want none", err)
	}
}

// Without a policy, clients' history is kept, and Cairn's own is still compacted.
func TestRetentionCompactsOwnHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newRetentionWorld(t)
		r, err := NewRetention(RetentionConfig{Node: 1, Store: w, Router: w})
		must(t, err)
		r.Start()
		defer r.Stop()
		pass(OwnHistory - time.Minute)
		w.expectCompactions("before OwnHistory has passed")
		pass(10 * time.Minute)
		w.expectCompactions("after OwnHistory has passed", "r3 at 42")
		pass(24 * time.Hour)
		w.expectCompactions("without new writes")
	})
}
