package apply_test

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/raftgroup"
)

// leaseWorld is a keyspace of a few ranges. Clients put keys with leases and revoke leases in several steps, which are
// interleaved with all other events. A client may fail between two steps. Each command is applied by two replicas, one
// of which applies many entries at once.
type leaseWorld struct {
	*rapid.T
	mine, other node
	ranges      []base.RangeID // ordered by span
	next        base.RangeID
	seq         uint64
	clock       int64
	actors      []*leaseActor
	sent        []func() // commands that may be repeated
	open        func() engine.Engine
	deleteBytes uint64 // limit for the deletions of an entry
}

// node has a replica of each range.
type node struct {
	eng      engine.Engine
	replicas map[base.RangeID]*replica
	queue    map[base.RangeID][]*raftpb.Entry // entries that the other node has not applied yet
}

var (
	lawLeases = []string{"bbbbbbbb", "dddddddd", "ffffffff"}
	lawKeys   = []string{"a", "b", "c", "d", "e", "f", "g"}
	lawCuts   = []string{"b", "c", "d", "dd", "e", "f", "ff", "g"}
)

func newLeaseWorld(t *rapid.T, open func() engine.Engine) *leaseWorld {
	w := &leaseWorld{T: t, ranges: []base.RangeID{9}, next: 10, clock: 100, open: open}
	w.deleteBytes = rapid.SampledFrom([]uint64{0, 1, 250}).Draw(t, "bytes deleted at once")
	d, err := desctest.Parse("r9 ks9 [-∞, +∞) gen 1: 1@n1 2@n2 next 3")
	must(t, err)
	for i, n := range []*node{&w.mine, &w.other} {
		n.eng, n.queue = open(), map[base.RangeID][]*raftpb.Entry{}
		n.replicas = map[base.RangeID]*replica{9: bootstrap(t, n.eng, base.NodeID(i+1), d)}
	}
	return w
}

// engines opens two engines in memory, or sometimes Pebble.
func engines(t *testing.T, rt *rapid.T) (open func() engine.Engine, closeAll func()) {
	if rapid.IntRange(0, 19).Draw(rt, "on Pebble") != 7 { // so that failing cases shrink to an engine in memory
		return func() engine.Engine { return engine.NewMem() }, func() {}
	}
	var opened []engine.Engine
	return func() engine.Engine {
			e, err := engine.OpenPebble(engine.PebbleConfig{Dir: t.TempDir()})
			must(t, err)
			opened = append(opened, e)
			return e
		}, func() {
			for _, e := range opened {
				must(t, e.Close())
			}
		}
}

// rangeOf returns the range that contains a key.
func (w *leaseWorld) rangeOf(key string) base.RangeID {
	for _, id := range w.ranges {
		if desc.Contains(w.mine.replicas[id].machine.Descriptor(), 9, []byte(key)) {
			return id
		}
	}
	w.Fatalf("no range contains %q", key)
	return 0
}

func (w *leaseWorld) descriptor(id base.RangeID) *metapb.RangeDescriptor {
	return w.mine.replicas[id].machine.Descriptor()
}

// propose applies a command to a range. It repeats the command while a bulk deletion delays it.
func (w *leaseWorld) propose(id base.RangeID, cmd *kvpb.Command) (proto.Message, error) {
	for {
		resp, err := w.applyOnce(id, proto.CloneOf(cmd))
		var busy *base.Throttled
		if !errors.As(err, &busy) {
			return resp, err
		}
		w.continueDelete(id)
	}
}

// continueDelete continues the oldest bulk deletion of a range, if there is one.
func (w *leaseWorld) continueDelete(id base.RangeID) {
	if cmd := apply.ContinueDelete(w.mine.replicas[id].machine.View().Bulk, w.deleteBytes); cmd != nil {
		if _, err := w.applyOnce(id, cmd); err != nil {
			w.Fatal(err)
		}
	}
}

// applyOnce applies a command at a random time, possibly after a crash.
func (w *leaseWorld) applyOnce(id base.RangeID, cmd *kvpb.Command) (proto.Message, error) {
	cmd.DeleteBytes = w.deleteBytes
	w.clock += rapid.Int64Range(0, 3).Draw(w.T, "clock")
	cmd.NowMicros = max(1, w.clock-rapid.SampledFrom([]int64{0, 0, 5, 50}).Draw(w.T, "behind"))
	w.seq++
	r := w.mine.replicas[id]
	e := entry(w.T, r.machine.AppliedIndex()+1, raftgroup.ProposalID{Node: 1, Seq: w.seq}, cmd, nil)
	if rapid.IntRange(0, 9).Draw(w.T, "crash") == 0 {
		if err := r.apply(w.T, true, e); err != errDropped {
			w.Fatal(err)
		}
	}
	must(w.T, r.apply(w.T, false, e))
	w.other.queue[id] = append(w.other.queue[id], e)
	if rapid.IntRange(0, 3).Draw(w.T, "other") == 0 {
		w.catchUp(id)
	}
	if len(r.out.Outcomes) == 0 {
		return nil, nil // a bulk deletion, whose response follows later
	}
	out := r.out.Outcomes[len(r.out.Outcomes)-1]
	return out.Response, out.Err
}

// catchUp applies the pending entries on the other node.
func (w *leaseWorld) catchUp(id base.RangeID) {
	if w.other.replicas[id] == nil { // the other node has not applied the split that creates the range
		for _, from := range w.ranges {
			if w.other.replicas[from] != nil && len(w.other.queue[from]) > 0 {
				w.catchUp(from)
			}
		}
		if w.other.replicas[id] == nil {
			w.Fatalf("%s was never created on the other node", id)
		}
	}
	if q := w.other.queue[id]; len(q) > 0 {
		w.other.queue[id] = nil
		must(w.T, w.other.replicas[id].apply(w.T, false, q...))
		for _, d := range w.other.replicas[id].out.Splits {
			w.begin(&w.other, 2, base.RangeID(d.RangeId))
		}
	}
}

func (w *leaseWorld) begin(n *node, self base.NodeID, id base.RangeID) {
	r := &replica{eng: n.eng, node: self}
	r.load(w.T, id)
	n.replicas[id] = r
}

func (w *leaseWorld) split() {
	key := rapid.SampledFrom(lawCuts).Draw(w.T, "cut")
	id := w.rangeOf(key)
	cmd, err := apply.Split(w.descriptor(id), []byte(key), w.next)
	if err != nil {
		return // already split there
	}
	if _, err := w.propose(id, cmd); err != nil {
		w.Fatal(err)
	}
	w.begin(&w.mine, 1, w.next)
	w.ranges = slices.Insert(w.ranges, slices.Index(w.ranges, id)+1, w.next)
	w.next++
}

func (w *leaseWorld) merge() {
	if len(w.ranges) == 1 {
		return
	}
	i := rapid.IntRange(0, len(w.ranges)-2).Draw(w.T, "merge")
	left, right := w.ranges[i], w.ranges[i+1]
	resp, err := w.propose(right, freeze(w.descriptor(right), w.descriptor(left)))
	if err != nil {
		w.Fatal(err)
	}
	w.catchUp(right) // all replicas of the right range must have applied everything
	if _, err := w.propose(left, merge(w.descriptor(left).Generation, resp.(*kvpb.FreezeResponse).Right)); err != nil {
		w.Fatal(err)
	}
	w.ranges = slices.Delete(w.ranges, i+1, i+2)
	if _, err := w.propose(left, subsumed(w.descriptor(left).Generation)); err != nil {
		w.Fatal(err)
	}
}

// move replaces the store by a new one, filled with snapshots of all ranges.
func (w *leaseWorld) move() {
	to := w.open()
	b := to.NewBatch()
	for _, id := range w.ranges {
		for _, s := range apply.Spans(w.descriptor(id)) {
			it, err := w.mine.eng.NewIter(engine.IterOptions{Lower: s.Start, Upper: s.End})
			must(w.T, err)
			for ok := it.First(); ok; ok = it.Next() {
				v, err := it.Value()
				must(w.T, err)
				must(w.T, b.Set(it.Key(), v))
			}
			must(w.T, it.Error())
			must(w.T, it.Close())
		}
	}
	must(w.T, b.CommitNoSync())
	must(w.T, b.Close())
	w.mine.eng = to
	for _, id := range w.ranges {
		w.begin(&w.mine, 1, id)
	}
}

// leaseActor performs an operation that has several steps.
type leaseActor struct{ step action }

// action is a step. It returns the next one, or nil at the end.
type action func() action

func (w *leaseWorld) start(step action) {
	w.actors = append(w.actors, &leaseActor{step})
}

// mayRepeat records a command that may be repeated later, because its proposer does not know the outcome.
func (w *leaseWorld) mayRepeat(key string, cmd *kvpb.Command) {
	w.sent = append(w.sent, func() { w.onLease(key, proto.CloneOf(cmd)) })
}

// onLease proposes a lease command to the range that contains a key.
func (w *leaseWorld) onLease(key string, cmd *kvpb.Command) (proto.Message, error) {
	resp, err := w.propose(w.rangeOf(key), cmd)
	if evicted, ok := resp.(*kvpb.LeaseDetachResponse); ok && evicted.Deleted > 0 {
		id := cmd.GetLeaseDetach().Id
		if rec := w.record(id); rec == nil || !rec.Ending {
			w.Fatalf("LeaseDetach deleted keys of lease %s, which has not ended: %v", eval.LeaseAnchor(id), rec)
		}
	}
	return resp, err
}

func (w *leaseWorld) record(id int64) *kvpb.LeaseRecord {
	rec, err := eval.ReadLease(w.mine.eng, w.rangeOf(string(eval.LeaseAnchor(id))), id)
	must(w.T, err)
	return rec
}

// put puts a key with a lease, like a gateway.
func (w *leaseWorld) put(key string, lease int64) action {
	home := string(eval.LeaseAnchor(lease))
	var try action
	try = func() action {
		_, err := w.propose(w.rangeOf(key), leasePut(w.T, key, "v", lease, false))
		if err == nil {
			return nil
		}
		if err != rpctypes.ErrGRPCLeaseNotFound {
			w.Fatal(err)
		}
		return func() action {
			at := w.rangeOf(key)
			ticket := int64(w.mine.replicas[at].machine.Counters().Revision)
			span := &kvpb.LeaseSpan{Start: w.descriptor(at).Start, End: w.descriptor(at).End}
			return func() action {
				cmd := leaseAddSpan(lease, span)
				w.mayRepeat(home, cmd)
				resp, err := w.onLease(home, cmd)
				if err != nil {
					return nil // the lease does not exist
				}
				granted := resp.(*kvpb.LeaseAddSpanResponse).Lease.GrantedRevision
				return func() action {
					cmd := leaseAttach(&kvpb.LeaseAttach{
						Key:              []byte(key),
						Id:               lease,
						GrantedRevision:  granted,
						ObservedRevision: ticket,
						Span:             span,
					})
					w.mayRepeat(key, cmd)
					if _, err := w.onLease(key, cmd); err != nil {
						w.Fatal(err)
					}
					return try // whether or not the lease was attached
				}
			}
		}
	}
	return try
}

// revoke ends a lease, like a client or the leader of its anchor range.
func (w *leaseWorld) revoke(lease, granted int64) action {
	home := string(eval.LeaseAnchor(lease))
	var evicted []*kvpb.LeaseSpan
	var try action
	try = func() action {
		cmd := leaseRevoke(&kvpb.LeaseRevoke{Id: lease, GrantedRevision: granted, Detached: evicted})
		if granted != 0 {
			w.mayRepeat(home, cmd)
		}
		resp, err := w.onLease(home, cmd)
		if err != nil || resp.(*kvpb.LeaseRevokeResponse).Ended {
			return nil
		}
		rec := resp.(*kvpb.LeaseRevokeResponse).Lease
		granted = rec.GrantedRevision
		evicted = rec.Spans
		return w.evict(rec, slices.Clone(rec.Spans), try)
	}
	return try
}

// evict detaches a lease in all spans, and then continues with another step.
func (w *leaseWorld) evict(rec *kvpb.LeaseRecord, spans []*kvpb.LeaseSpan, then action) action {
	return func() action {
		if len(spans) == 0 {
			return then()
		}
		s := spans[0]
		cmd := leaseDetach(string(s.Start), rec.Id, rec.GrantedRevision)
		w.mayRepeat(string(s.Start), cmd)
		resp, err := w.onLease(string(s.Start), cmd)
		if err != nil {
			w.Fatal(err)
		}
		end := resp.(*kvpb.LeaseDetachResponse).Span.End
		if len(end) == 0 || len(s.End) > 0 && bytes.Compare(end, s.End) >= 0 {
			return w.evict(rec, spans[1:], then)
		}
		return w.evict(rec, append([]*kvpb.LeaseSpan{{Start: end, End: s.End}}, spans[1:]...), then)
	}
}

// act performs a random action.
func (w *leaseWorld) act() {
	lease := leaseAt(rapid.SampledFrom(lawLeases).Draw(w.T, "lease"))
	key := rapid.SampledFrom(lawKeys).Draw(w.T, "key")
	switch rapid.IntRange(0, 17).Draw(w.T, "act") {
	case 16, 17:
		w.continueDelete(w.rangeOf(key))
	case 0, 1:
		if _, err := w.propose(w.rangeOf(string(eval.LeaseAnchor(lease))), leaseGrant(lease, 10)); err != nil &&
			err != rpctypes.ErrGRPCLeaseExist {
			w.Fatal(err)
		}
	case 2, 3, 4:
		w.start(w.put(key, lease))
	case 5:
		w.start(w.revoke(lease, 0))
	case 6:
		w.write(key)
	case 7:
		w.split()
	case 8:
		w.merge()
	case 9:
		if rapid.IntRange(0, 3).Draw(w.T, "move") == 0 {
			w.move()
		}
	case 10:
		if n := len(w.sent); n > 0 {
			w.sent[rapid.IntRange(0, n-1).Draw(w.T, "again")]()
		}
	case 11:
		if n := len(w.actors); n > 0 && rapid.IntRange(0, 3).Draw(w.T, "dies") == 0 {
			i := rapid.IntRange(0, n-1).Draw(w.T, "who")
			w.actors = slices.Delete(w.actors, i, i+1)
		}
	default:
		if n := len(w.actors); n > 0 {
			w.take(rapid.IntRange(0, n-1).Draw(w.T, "step"))
		}
	}
}

// take performs an actor's next step.
func (w *leaseWorld) take(i int) {
	a := w.actors[i]
	a.step = a.step()
	if a.step == nil {
		w.actors = slices.Delete(w.actors, i, i+1)
	}
}

// write writes a key without a lease in the request.
func (w *leaseWorld) write(key string) {
	var cmd *kvpb.Command
	switch rapid.IntRange(0, 3).Draw(w.T, "write") {
	case 0:
		cmd = put(w.T, key, "v")
	case 1:
		cmd = del(w.T, key)
	case 2:
		cmd = leasePut(w.T, key, "w", 0, true)
	case 3:
		cmd = &kvpb.Command{
			Body: &kvpb.Command_DeleteRange{
				DeleteRange: marshal(w.T, &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(key + "zzz")}),
			},
		}
	}
	if _, err := w.propose(w.rangeOf(key), cmd); err != nil && err != rpctypes.ErrGRPCKeyNotFound {
		if _, moved := err.(*base.RangeMoved); !moved { // a deletion that covers a range boundary is rejected
			w.Fatal(err)
		}
	}
}

// check verifies all ranges: the lease index matches the keys, and the lease of each key and attachment exists and has
// a span for it.
func (w *leaseWorld) check() {
	for _, id := range w.ranges {
		view, err := apply.ReadView(w.mine.eng, id)
		must(w.T, err)
		resp, err := eval.Range(w.mine.eng, view.Env(), &pb.RangeRequest{
			Key:      append(bytes.Clone(view.Descriptor.Start), 0),
			RangeEnd: rangeEnd(view.Descriptor),
		})
		must(w.T, err)
		first, err := eval.Range(w.mine.eng, view.Env(), &pb.RangeRequest{Key: view.Descriptor.Start})
		must(w.T, err)
		var truth []string
		for _, kv := range append(first.Kvs, resp.Kvs...) {
			if kv.Lease != 0 {
				truth = append(truth, string(keys.RangeLeaseKey(id, kv.Lease, kv.Key)))
			}
		}
		slices.Sort(truth)
		var index, guests []string
		w.keysOf(keys.RangeLeaseKeysSpan(id), &index)
		w.keysOf(keys.RangeLeaseAttachmentSpan(id), &guests)
		if view.Bulk != nil { // the index still has keys whose tombstones are not written yet
			index = slices.DeleteFunc(index, func(k string) bool { return !slices.Contains(truth, k) })
		}
		if !slices.Equal(truth, index) {
			w.Fatalf("%s: the lease index has %q, the keys have %q\n%s", id, index, truth, leases(w.T, w.mine.eng, id))
		}
		for _, k := range append(index, guests...) {
			lease, key, _ := keys.LeaseOf([]byte(k))
			w.checkKnown(id, lease, key)
		}
	}
}

func rangeEnd(d *metapb.RangeDescriptor) []byte {
	if len(d.End) == 0 {
		return []byte{0}
	}
	return d.End
}

func (w *leaseWorld) keysOf(s keys.Span, into *[]string) {
	it, err := w.mine.eng.NewIter(engine.IterOptions{Lower: s.Start, Upper: s.End})
	must(w.T, err)
	for ok := it.First(); ok; ok = it.Next() {
		*into = append(*into, string(it.Key()))
	}
	must(w.T, it.Error())
	must(w.T, it.Close())
}

// checkKnown verifies that the lease of a key or attachment in a range exists, and that its record covers the key.
func (w *leaseWorld) checkKnown(id base.RangeID, lease int64, key []byte) {
	what := fmt.Sprintf("%s: lease %s, key %q", id, eval.LeaseAnchor(lease), key)
	rec := w.record(lease)
	guest, err := eval.ReadLeaseAttachment(w.mine.eng, id, lease)
	must(w.T, err)
	home := w.rangeOf(string(eval.LeaseAnchor(lease)))
	switch {
	case rec == nil:
		w.Fatalf("%s: the lease does not exist", what)
	case guest != nil && id == home:
		w.Fatalf("%s: the anchor range has an attachment", what)
	case guest != nil && guest.GrantedRevision != rec.GrantedRevision:
		w.Fatalf("%s: the attachment has grant %d, the lease is %s", what, guest.GrantedRevision, formatLease(rec))
	case len(key) > 0 && id != home && !eval.LeaseSpanHas(rec.Spans, key):
		w.Fatalf("%s: the lease's record does not cover the key: %s", what, formatLease(rec))
	case len(key) > 0 && id != home && !rec.Ending && !eval.LeaseSpanHas(guest.GetSpans(), key):
		w.Fatalf("%s: the attachment does not cover the key: %v", what, guest)
	}
	d := w.descriptor(id)
	for _, s := range guest.GetSpans() {
		inRange := bytes.Compare(d.Start, s.Start) <= 0 &&
			(len(d.End) == 0 || len(s.End) > 0 && bytes.Compare(s.End, d.End) <= 0)
		known := slices.ContainsFunc(rec.Spans, func(k *kvpb.LeaseSpan) bool {
			return bytes.Compare(k.Start, s.Start) <= 0 &&
				(len(k.End) == 0 || len(s.End) > 0 && bytes.Compare(s.End, k.End) <= 0)
		})
		if !inRange || !known {
			w.Fatalf("%s: attachment for %s: in the range %v, covered by the record %v: %s",
				what, formatSpans(guest.Spans), inRange, known, formatLease(rec))
		}
	}
}

// TestNoKeyOutlivesItsLease: puts with leases and revokes are interleaved with splits, merges, crashes, snapshots,
// failures of clients, and delayed or repeated commands. At any time, the lease of each key exists and has a span for
// it. Revoking a lease deletes all of its keys, and no others. The result does not depend on how a replica groups
// entries.
func TestNoKeyOutlivesItsLease(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		open, closeAll := engines(t, rt)
		defer closeAll()
		w := newLeaseWorld(rt, open)
		for range rapid.IntRange(1, 120).Draw(rt, "acts") {
			w.act()
			w.check()
		}
		// Let all active clients finish. Then each lease can be revoked.
		for n := 0; len(w.actors) > 0; n++ {
			if n > 1000 {
				rt.Fatal("an operation does not end")
			}
			w.take(0)
			w.check()
		}
		for _, home := range lawLeases {
			w.start(w.revoke(leaseAt(home), 0))
			for len(w.actors) > 0 {
				w.take(0)
				w.check()
			}
			if rec := w.record(leaseAt(home)); rec != nil {
				rt.Fatalf("lease %s still exists", formatLease(rec))
			}
		}
		for _, id := range w.ranges {
			for w.mine.replicas[id].machine.View().Bulk != nil {
				w.continueDelete(id)
			}
		}
		w.check()
		w.checkNodesEqual()
	})
}

// checkNodesEqual compares the two nodes.
func (w *leaseWorld) checkNodesEqual() {
	for _, id := range w.ranges {
		w.catchUp(id)
		mine, sum := w.mine.replicas[id].storedState(w.T)
		if theirs, other := w.other.replicas[id].storedState(w.T); sum != other ||
			mine.AppliedIndex != theirs.AppliedIndex {
			w.Fatalf("nodes differ: %s\n%s\nand %s\n%s", desc.Format(mine.Descriptor), leases(w.T, w.mine.eng, id),
				desc.Format(theirs.Descriptor), leases(w.T, w.other.eng, id))
		}
	}
}
