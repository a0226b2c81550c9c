package apply_test

import (
	"bytes"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
)

// lawWritable has the keys that a restricted client of a leaseWorld may write: all of lawKeys but c and g.
var lawWritable = &kvpb.LeaseSpans{Spans: []*kvpb.LeaseSpan{
	{Start: []byte("a"), End: []byte("c")},
	{Start: []byte("d"), End: []byte("g")},
}}

// restrictedRevoke revokes a lease until it is ending, like a client that may write only lawWritable.
func (w *leaseWorld) restrictedRevoke(c *kvpb.LeaseRevoke) action {
	return func() action {
		c.Writable = lawWritable
		forbidden := w.forbiddenKeys(c.Id)
		resp, err := w.onLease(string(eval.LeaseAnchor(c.Id)), leaseRevoke(c))
		w.checkRefusal(err, forbidden)
		if err != nil {
			return nil
		}
		if r, _ := resp.(*kvpb.LeaseRevokeResponse); r != nil && !r.Ended && !r.Lease.Ending {
			return w.confine(r.Lease, r.Lease.Spans)
		}
		if len(forbidden) > 0 {
			w.Fatalf("a revoke deletes the keys %q, which its client may not write", forbidden)
		}
		return nil
	}
}

// confine confines a lease in all spans, and then revokes it again.
func (w *leaseWorld) confine(rec *kvpb.LeaseRecord, spans []*kvpb.LeaseSpan) action {
	if len(spans) == 0 {
		return w.restrictedRevoke(&kvpb.LeaseRevoke{
			Id: rec.Id, GrantedRevision: rec.GrantedRevision, ConfinedVersion: rec.ScopeVersion,
		})
	}
	return func() action {
		s := spans[0]
		cmd := &kvpb.Command{Body: &kvpb.Command_LeaseConfine{LeaseConfine: &kvpb.LeaseConfine{
			Key: s.Start, Id: rec.Id, GrantedRevision: rec.GrantedRevision, Writable: lawWritable,
		}}}
		w.mayRepeat(string(s.Start), cmd)
		resp, err := w.onLease(string(s.Start), cmd)
		w.checkRefusal(err, w.forbiddenKeys(rec.Id))
		if err != nil {
			return nil
		}
		end := resp.(*kvpb.LeaseConfineResponse).End
		if len(end) == 0 || len(s.End) > 0 && bytes.Compare(end, s.End) >= 0 {
			return w.confine(rec, spans[1:])
		}
		return w.confine(rec, append([]*kvpb.LeaseSpan{{Start: end, End: s.End}}, spans[1:]...))
	}
}

func (w *leaseWorld) checkRefusal(err error, forbidden [][]byte) {
	if err != nil && err != rpctypes.ErrGRPCLeaseNotFound &&
		(err != rpctypes.ErrGRPCPermissionDenied || len(forbidden) == 0) {
		w.Fatalf("got %v, and the lease has the forbidden keys %q", err, forbidden)
	}
}

// forbiddenKeys returns the keys of a lease that are not in lawWritable.
func (w *leaseWorld) forbiddenKeys(lease int64) (all [][]byte) {
	for _, id := range w.ranges {
		view := w.mine.replicas[id].machine.View()
		held, _, err := eval.ReadLeaseKeys(w.mine.eng, view.Env(), lease, nil, len(lawKeys))
		must(w.T, err)
		all = append(all, held...)
	}
	return slices.DeleteFunc(all, func(key []byte) bool { return eval.LeaseSpanHas(lawWritable.Spans, key) })
}

// The steps of puts and of restricted revokes are interleaved with splits, merges and repeated commands. Once a revoke
// has taken effect, the lease has no forbidden key, and gets none.
func TestRevokeDeletesOnlyWritableKeys(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		w := newLeaseWorld(rt, func() engine.Engine { return engine.NewMem() })
		lease := leaseAt(rapid.SampledFrom(lawLeases).Draw(rt, "lease"))
		_, err := w.propose(w.ranges[0], leaseGrant(lease, 10))
		must(rt, err)
		w.split()
		for _, key := range []string{"a", "d", "f"} {
			for step := w.put(key, lease); step != nil; {
				step = step()
			}
		}
		w.start(w.restrictedRevoke(&kvpb.LeaseRevoke{Id: lease}))
		for range 60 {
			key := rapid.SampledFrom([]string{"c", "e", "g"}).Draw(rt, "key")
			switch act := rapid.IntRange(0, 9).Draw(rt, "act"); {
			case act == 0:
				w.start(w.put(key, lease))
			case act == 1:
				w.start(w.restrictedRevoke(&kvpb.LeaseRevoke{Id: lease}))
			case act == 2:
				w.split()
			case act == 3:
				w.merge()
			case act == 4:
				w.write(key)
			case act == 5 && len(w.sent) > 0:
				w.sent[rapid.IntRange(0, len(w.sent)-1).Draw(rt, "again")]()
			case len(w.actors) > 0:
				w.take(rapid.IntRange(0, len(w.actors)-1).Draw(rt, "step"))
			}
			w.check()
			if forbidden := w.forbiddenKeys(lease); w.record(lease).GetEnding() && len(forbidden) > 0 {
				rt.Fatalf("the ending lease has the keys %q, which the client of its revoke may not write", forbidden)
			}
		}
		w.checkNodesEqual()
	})
}
