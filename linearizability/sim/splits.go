package sim

import (
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/workloads"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/raftgroup"
)

// This file has the faults that split ranges.

// spreadWorkload is a workload whose requests touch one key each, so its keyspace may be split at any key.
const spreadWorkload = "spread"

// snapshotWorkload is the workload with multi-range reads.
const snapshotWorkload = "snapshot"

var splitKinds = []kind{
	{"split", splitMergeClass, "split a range", drawSplit, func(in *injector, f *Fault) (func(), bool) {
		return nil, in.split(f)
	}},
	{"crash-split", crashPointClass, "crash nodes before or after they apply a split",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawSplit(r, p, f)
			f.For = between(r, time.Second, 6*time.Second)
		}, func(in *injector, f *Fault) (func(), bool) {
			disarm := in.armCrashes([]string{"before split", "after split"}[f.Amount%2], f.Amount)
			return disarm, in.split(f)
		}},
	{"split-behind", splitMergeClass, "split a range and move both parts while a node is behind",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawSplit(r, p, f)
			f.Node, f.For = int(r.Int63n(int64(p.Nodes))), between(r, 500*time.Millisecond, 8*time.Second)
		}, splitBehind},
}

// splitBehind splits a range while a node is isolated or does not apply entries, and then moves the parts. The lagging
// node must then catch up by applying the split late, by installing a later snapshot, or by learning that its replica
// was removed.
func splitBehind(in *injector, f *Fault) (func(), bool) {
	n := in.world.nodes[f.Node%len(in.world.nodes)]
	newRangeID := in.world.nextID
	if !in.split(f) {
		return nil, false
	}
	in.world.onRangeCreated = func(r *rangeInfo) {
		if r.id == newRangeID && len(in.world.nodes) > 3 {
			in.moveToRandomNodes(r)
			for _, o := range in.world.ranges {
				if o.keyspace == r.keyspace && f.Amount>>31%2 == 0 {
					in.moveToRandomNodes(o)
				}
			}
		}
	}
	if f.Amount>>30%2 == 0 {
		n.slow.applyStalls++
		return func() {
			n.slow.applyStalls--
			if p := n.process; p != nil {
				p.wake()
			}
		}, true
	}
	var edges []edge
	for i := range in.world.nodes {
		if i != n.index {
			edges = append(edges, bothWays(n.index, i)...)
		}
	}
	return in.cutEdges(edges, classRaft, classBulk), true
}

// drawSplit chooses a range, and fills Amount with random bits. Each fault derives its further choices from different
// bits, as in f.Amount>>30%2.
func drawSplit(r *base.Rand, p *Plan, f *Fault) {
	f.Range, f.Amount = int(r.Int63n(16)), r.Int63n(1<<40)
}

// drawSplits adds splits to a plan.
func drawSplits(r *base.Rand, p *Plan, only Filter) {
	if p.Ranges < 2 || !only.allows(splitMergeClass) || r.Int63n(2) == 0 {
		return
	}
	for i := 1; i < p.Ranges; i++ { // the first keyspace is a single range
		if r.Int63n(3) > 0 {
			p.Workload[i] = spreadWorkload
		}
	}
	for range 1 + r.Int63n(8) {
		k := &splitKinds[[]int{0, 0, 2, 1}[r.Int63n(4)]]
		if !only.allows(k.Class) {
			k = &splitKinds[0]
		}
		f := Fault{Kind: k.Kind, At: between(r, 0, p.Length)}
		k.draw(r, p, &f)
		p.Faults = append(p.Faults, f)
	}
	hasMultiRangeReads := false
	for i := range p.Workload {
		if p.Workload[i] == spreadWorkload && r.Int63n(3) > 0 {
			p.Workload[i], hasMultiRangeReads = snapshotWorkload, true
		}
	}
	for range 4 { // so that reads soon cover several ranges
		f := Fault{Kind: "split", At: between(r, p.Length/20, p.Length/4)}
		drawSplit(r, p, &f)
		if hasMultiRangeReads {
			p.Faults = append(p.Faults, f)
		}
	}
}

// split proposes a split at the leader of a range.
func (in *injector) split(f *Fault) bool {
	var splittable []*rangeInfo
	for _, r := range in.world.ranges {
		if r.keyspace.CanSplit() && r != in.world.indexRange {
			splittable = append(splittable, r)
		}
	}
	if len(splittable) == 0 {
		return false
	}
	r := splittable[f.Range%len(splittable)]
	l := in.world.leader(r)
	if l == nil || l.pauses > 0 {
		return false
	}
	proposed := false
	l.process.do(func() { proposed = l.process.ranges.split(r, uint64(f.Amount)) })
	return proposed
}

// split proposes to split a range that this node leads, at a random key.
func (m *rangeController) split(r *rangeInfo, randomBits uint64) bool {
	key := m.splitKey(r, randomBits)
	return key != nil && m.splitAt(r, key)
}

// splitAt proposes to split a range that this node leads, at the given key.
func (m *rangeController) splitAt(r *rangeInfo, key []byte) bool {
	w := m.process.node.world
	st, ok := m.process.driver.Status(r.id)
	if !ok || st.Role != raftgroup.Leader || st.Descriptor == nil {
		return false
	}
	cmd, err := apply.Split(st.Descriptor, key, w.nextID)
	if err != nil {
		w.tracef("%s: cannot split %s at %q: %v", m.process.node.id, r.id, key, err)
		return false
	}
	w.nextID++
	cmd.NowMicros = m.process.gateway.micros()
	data, err := proto.Marshal(cmd)
	if err != nil {
		panic(err)
	}
	w.tracef("%s splits %s at %q", m.process.node.id, r.id, key)
	m.process.store.Enqueue(raftgroup.Proposal{Range: r.id, Data: data},
		m.process.gateway.now().Add(base.RequestTimeout), func(_ proto.Message, err error) {
			var stale *base.StaleGeneration
			switch {
			case err == nil:
				w.count("splits")
			case errors.As(err, &stale):
				w.count("stale splits")
			}
		})
	return true
}

// splitKey draws a split key that is allowed by the workload.
func (m *rangeController) splitKey(r *rangeInfo, randomBits uint64) []byte {
	v := m.process.store.View(r.id)
	if v == nil {
		return nil
	}
	kind, _ := workloads.Named(r.workloadName)
	if kind.SplitKey == nil {
		// The workload's keys must stay in one range, so split before or after all of them.
		outside := []string{"\x01", "A", "a", "~", "\xff", "\xffprobe1"}
		return []byte(outside[randomBits>>8%uint64(len(outside))])
	}
	out := &pb.RangeResponse{}
	req := &pb.RangeRequest{
		Key:      slices.Concat(v.Descriptor.Start, []byte{0}),
		RangeEnd: v.Descriptor.End,
		KeysOnly: true,
	}
	if len(req.RangeEnd) == 0 {
		req.RangeEnd = []byte{0}
	}
	if err := m.process.store.Read(r.id, req, out); err != nil || len(out.Kvs) == 0 {
		return nil
	}
	return kind.SplitKey(out.Kvs[randomBits>>8%uint64(len(out.Kvs))].Key)
}
