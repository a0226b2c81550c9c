package sim

import (
	"bytes"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/ranges"
	"github.com/cairndb/cairn/raftgroup"
)

// Merges of ranges that were split. The product's meta/change decides the steps; callbacks replace the blocking
// goroutines of node/ranges.

var mergeKinds = []kind{
	{"merge", splitMergeClass, "merge two adjacent ranges", drawMerge, func(in *injector, f *Fault) (func(), bool) {
		return nil, in.merge(f)
	}},
	{"crash-merge", crashPointClass, "crash nodes before or after they apply a merge, or after they confirm it",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawMerge(r, p, f)
			f.For = between(r, time.Second, 8*time.Second)
		}, func(in *injector, f *Fault) (func(), bool) {
			disarm := in.armCrashes([]string{"before merge", "after merge", "after confirm"}[f.Amount%3], f.Amount)
			return disarm, in.merge(f)
		}},
	{"merge-behind", splitMergeClass, "merge ranges while a node falls behind", func(r *base.Rand, p *Plan, f *Fault) {
		drawMerge(r, p, f)
		f.Node, f.For = int(r.Int63n(int64(p.Nodes))), between(r, 500*time.Millisecond, 10*time.Second)
	}, mergeBehind},
	{"merge-apart", splitMergeClass,
		"merge ranges with different leaders, and block the applies of the right range's leader",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawMerge(r, p, f)
			f.For = between(r, 500*time.Millisecond, 6*time.Second)
		}, mergeApart},
	{"merge-and-cut", splitMergeClass, "merge two ranges, and split them again at the same key",
		drawMerge, func(in *injector, f *Fault) (func(), bool) {
			in.world.onSubsumed = append(in.world.onSubsumed, func(left *rangeInfo, at []byte) bool {
				return in.splitAgain(left, at)
			})
			return nil, in.merge(f)
		}},
}

// drawMerge chooses a pair of ranges, and fills Amount with random bits. Each fault derives its further choices from
// different bits, as in f.Amount>>30%2.
func drawMerge(r *base.Rand, _ *Plan, f *Fault) {
	f.Range, f.Amount = int(r.Int63n(16)), r.Int63n(1<<40)
}

// drawMerges adds merges to a plan that has splits.
func drawMerges(r *base.Rand, p *Plan, only Filter) {
	splits := slices.ContainsFunc(p.Faults, func(f Fault) bool {
		return slices.ContainsFunc(splitKinds, func(k kind) bool { return k.Kind == f.Kind })
	})
	if !splits || !only.allows(splitMergeClass) || r.Int63n(4) == 0 {
		return
	}
	for range 1 + r.Int63n(8) {
		k := &mergeKinds[[]int{0, 0, 1, 2, 2, 3, 3, 4}[r.Int63n(8)]]
		if !only.allows(k.Class) {
			k = &mergeKinds[0]
		}
		f := Fault{Kind: k.Kind, At: between(r, p.Length/8, p.Length)}
		k.draw(r, p, &f)
		p.Faults = append(p.Faults, f)
	}
}

// armCrashes makes about half of the nodes crash when they next reach a crash point. The random bits of amount select
// the nodes, and how much unsynced data they lose.
func (in *injector) armCrashes(point string, amount int64) (disarm func()) {
	for i, n := range in.world.nodes {
		if p := n.process; p != nil && p.crashPoint == "" && amount>>(8+i)%2 == 0 {
			p.crashPoint, p.crashCountdown, p.crashLoss = point, 1, amount>>20%101
		}
	}
	return func() {
		for _, n := range in.world.nodes {
			if n.process == nil {
				n.start()
			} else if n.process.crashPoint == point {
				n.process.crashPoint = ""
			}
		}
	}
}

// mergeBehind merges two ranges while a node is isolated or does not apply, and sometimes moves the merged range. The
// lagging node must then catch up by applying the merge late, by installing a later snapshot, or by learning that its
// replica was removed.
func mergeBehind(in *injector, f *Fault) (func(), bool) {
	if !in.merge(f) {
		return nil, false
	}
	n := in.world.nodes[f.Node%len(in.world.nodes)]
	var ended bool
	var undo func()
	in.world.queue.put(in.world.now+time.Duration(f.Amount>>10%30)*time.Millisecond, func() {
		switch {
		case ended:
		case f.Amount>>30%2 == 0:
			n.slow.applyStalls++
			undo = func() {
				n.slow.applyStalls--
				if p := n.process; p != nil {
					p.wake()
				}
			}
		default:
			var edges []edge
			for i := range in.world.nodes {
				if i != n.index {
					edges = append(edges, bothWays(n.index, i)...)
				}
			}
			undo = in.cutEdges(edges, classRaft, classBulk)
		}
	})
	if f.Amount>>31%2 == 0 && len(in.world.nodes) > 3 {
		in.world.onSubsumed = append(in.world.onSubsumed, func(left *rangeInfo, _ []byte) bool {
			in.moveToRandomNodes(left)
			return true
		})
	}
	return func() {
		ended = true
		if undo != nil {
			undo()
		}
	}, true
}

// mergeApart merges two ranges with different leaders, and then blocks the applies of the right range's leader. Clients
// may still send requests to this frozen replica.
func mergeApart(in *injector, f *Fault) (func(), bool) {
	pairs := in.world.adjacentRanges()
	if len(pairs) == 0 {
		return nil, false
	}
	left, right := pairs[f.Range%len(pairs)][0], pairs[f.Range%len(pairs)][1]
	stalled, ended := (*node)(nil), false
	in.world.retry(func() bool {
		l, r := in.world.leader(left), in.world.leader(right)
		switch {
		case ended || in.healed || in.world.merged[left.id] || in.world.merged[right.id]:
			return true
		case l == nil || r == nil || r.pauses > 0:
			return false
		case l == r:
			st, _ := r.process.driver.Status(right.id)
			for _, rep := range st.Descriptor.GetReplicas() {
				if base.NodeID(rep.NodeId) != r.id && rep.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
					r.process.do(func() { r.process.store.Transfer(right.id, base.ReplicaID(rep.ReplicaId)) })
					break
				}
			}
			return false
		}
		in.mergePair(left, right, 0 /* retries */)
		in.world.queue.put(in.world.now+time.Duration(f.Amount>>10%40)*time.Millisecond, func() {
			if !ended {
				stalled = r
				r.slow.applyStalls++
			}
		})
		return true
	}, 50 /* retries */)
	return func() {
		ended = true
		if stalled != nil {
			stalled.slow.applyStalls--
			if p := stalled.process; p != nil {
				p.wake()
			}
		}
	}, true
}

// merge merges two adjacent ranges. The leader of the left one drives the merge. If necessary, it first moves the
// replicas to the same nodes.
func (in *injector) merge(f *Fault) bool {
	pairs := in.world.adjacentRanges()
	if len(pairs) == 0 {
		return false
	}
	pair := pairs[f.Range%len(pairs)]
	in.mergePair(pair[0], pair[1], int(f.Amount>>4%8))
	return true
}

func (in *injector) mergePair(left, right *rangeInfo, retries int) {
	w := in.world
	l, r := w.newestDescriptor(left), w.newestDescriptor(right)
	if in.healed || w.merged[left.id] || w.merged[right.id] || !desc.Adjacent(l, r) {
		return
	}
	if n := w.leader(left); n != nil && n.pauses == 0 && desc.Mergeable(l, r) == nil {
		n.process.do(func() { n.process.ranges.merge(change.BeginMerge(l, r), func(*change.MergeDone) {}) })
		return
	}
	if !desc.SameNodes(l, r) && !desc.IsFrozen(r) {
		var on []base.NodeID
		for _, rep := range l.Replicas {
			on = append(on, base.NodeID(rep.NodeId))
		}
		if len(on) == 3 {
			left.relocate(on...)
			right.relocate(on...)
		}
	}
	if retries > 0 {
		w.queue.put(w.now+time.Second, func() { in.mergePair(left, right, retries-1) })
	}
}

// adjacentRanges returns all pairs of adjacent ranges.
func (w *world) adjacentRanges() (out [][2]*rangeInfo) {
	for _, l := range w.ranges {
		for _, r := range w.ranges {
			if l.keyspace.CanSplit() && l != w.indexRange &&
				desc.Adjacent(w.newestDescriptor(l), w.newestDescriptor(r)) {
				out = append(out, [2]*rangeInfo{l, r})
			}
		}
	}
	return out
}

// splitAgain splits a range at the start key of the range that it has subsumed.
func (in *injector) splitAgain(left *rangeInfo, at []byte) bool {
	n := in.world.leader(left)
	if n == nil || n.pauses > 0 || in.healed {
		return in.healed
	}
	done := false
	n.process.do(func() { done = n.process.ranges.splitAt(left, at) })
	return done
}

// recordSubsumed records that a range was subsumed.
func (w *world) recordSubsumed(id base.RangeID, by *metapb.RangeDescriptor, at []byte) {
	r := w.byID[id]
	if r == nil || w.merged[id] {
		return
	}
	w.merged[id] = true
	w.ranges = slices.DeleteFunc(w.ranges, func(o *rangeInfo) bool { return o == r })
	w.subsumed = append(w.subsumed, r)
	w.count("ranges merged")
	w.tracef("%s was subsumed by %s", id, desc.Format(by))
	left := w.byID[base.RangeID(by.RangeId)]
	callbacks := w.onSubsumed
	w.onSubsumed = nil
	for _, f := range callbacks {
		w.retry(func() bool { return f(left, at) }, 20 /* retries */)
	}
}

// retry calls f now and then every 20 ms, until f returns true or the retries are used up.
func (w *world) retry(f func() bool, retries int) { w.retryEvery(20*time.Millisecond, f, retries) }

func (w *world) retryEvery(d time.Duration, f func() bool, retries int) {
	if !f() && retries > 0 {
		w.queue.put(w.now+d, func() { w.retryEvery(d, f, retries-1) })
	}
}

// merge executes the steps of a merge until it ends or the process ends.
func (m *rangeController) merge(run *change.Merge, done func(*change.MergeDone)) {
	step := run.Next()
	if wait := m.process.node.world.mergeStepDelay(&step); wait > 0 {
		m.process.later(wait, func() { m.mergeStep(run, &step, done) })
		return
	}
	m.mergeStep(run, &step, done)
}

func (m *rangeController) mergeStep(run *change.Merge, step *change.MergeStep, done func(*change.MergeDone)) {
	w := m.process.node.world
	switch {
	case step.Propose != nil:
		w.tracef("%s proposes %T", m.process.node.id, step.Propose.Command.Body)
		m.proposeCommand(step.Propose.Keyspace, step.Propose.Key,
			step.Propose.Command, func(msg proto.Message, err error) {
				w.tracef("%s: result of %T: %v", m.process.node.id, step.Propose.Command.Body, err)
				run.Answered(msg, err)
				m.merge(run, done)
			})
	case step.Confirm != nil:
		m.confirm(step.Confirm, func(n int) {
			run.Confirmed(n)
			m.merge(run, done)
		})
	case step.Lookup != nil:
		c := &call{
			keyspace:   step.Lookup.Keyspace,
			key:        step.Lookup.Key,
			descriptor: true,
			deadline:   m.process.gateway.now().Add(base.RequestTimeout),
		}
		c.done = func(msg proto.Message, err error) {
			d, _ := msg.(*metapb.RangeDescriptor)
			run.Found(d, err)
			m.merge(run, done)
		}
		m.process.gateway.begin(c)
	default:
		if step.Done.Err == nil {
			w.count("merges done")
		} else {
			w.count("merges failed")
		}
		w.tracef("%s: merge ended: %v", m.process.node.id, step.Done.Err)
		done(step.Done)
	}
}

// proposeCommand proposes a command to the range that contains a key.
func (m *rangeController) proposeCommand(
	ks base.KeyspaceID, key []byte, cmd *kvpb.Command, done func(proto.Message, error),
) {
	cmd.NowMicros = m.process.gateway.micros()
	data, err := proto.Marshal(cmd)
	if err != nil {
		panic(err)
	}
	m.process.gateway.begin(&call{
		keyspace: ks,
		key:      key,
		write:    true,
		data:     data,
		deadline: m.process.gateway.now().Add(base.RequestTimeout),
		done:     done,
	})
}

// confirm asks all nodes at the same time to confirm the final state of a frozen range. It calls done with the number
// of confirmations.
func (m *rangeController) confirm(c *change.MergeConfirm, done func(int)) {
	p, w := m.process, m.process.node.world
	confirmed, ended := 0, false
	end := func() {
		if !ended {
			ended = true
			done(confirmed)
		}
	}
	p.later(ranges.MergeConfirmTime, end)
	for _, id := range c.Nodes {
		target := w.node(id)
		w.net.send(p.node.index, target.index, classControl, 32 /* size */, func() {
			q := target.process
			if q == nil {
				return
			}
			q.do(func() {
				q.confirm(c, q.store.Now().Add(ranges.MergeConfirmTime), func() {
					w.net.send(target.index, p.node.index, classControl, 32 /* size */, func() {
						p.do(func() {
							confirmed++
							if confirmed == c.Need {
								end()
							}
						})
					})
				})
			})
		})
	}
}

// confirm calls onConfirmed when this node's replica has reached the generation that c asks for.
func (p *process) confirm(c *change.MergeConfirm, until base.Instant, onConfirmed func()) {
	p.store.AwaitGeneration(c.Range, c.Generation, until, func(_ proto.Message, err error) {
		p.callbacks = append(p.callbacks, func() {
			switch {
			case err == nil:
				p.node.world.count("merges confirmed")
				onConfirmed()
				p.reachPoint("after confirm")
			case p.store.Now() < until:
				p.later(base.RetryMin, func() { p.confirm(c, until, onConfirmed) })
			}
		})
	})
}

// continueMerge resumes or completes a merge that another node has left unfinished, for a range that this node leads.
func (m *rangeController) continueMerge(st *raftgroup.Status) {
	id := st.Range
	var run *change.Merge
	switch d := st.Descriptor; {
	case desc.IsFrozen(d):
		at, ok := m.frozen[id]
		if now := m.process.gateway.now(); !ok || at.generation != d.Generation {
			m.frozen[id] = frozenAt{d.Generation, now}
			return
		} else if now.Sub(at.since) < ranges.MergeFreezeTimeout {
			return
		}
		run = change.ResumeMerge(d)
		m.process.node.world.count("merges resumed")
	case d.Absorbing != 0 && m.published[id] >= d.Generation:
		run = change.FinishMerge(d)
	default:
		delete(m.frozen, id)
		return
	}
	m.busy[id] = true
	m.merge(run, func(*change.MergeDone) { m.busy[id] = false })
}

type frozenAt struct {
	generation uint64
	since      base.Instant
}

// clearSubsumedEntries deletes the index entries of ranges that d has subsumed, and then records d as published.
func (m *rangeController) clearSubsumedEntries(d *metapb.RangeDescriptor) {
	start, _ := route.IndexSpan(base.KeyspaceID(d.KeyspaceId), d.Start)
	read := &pb.RangeRequest{Key: start, RangeEnd: route.DescriptorKey(d)}
	c := &call{
		keyspace: base.KeyspaceMeta,
		key:      start,
		req:      read,
		deadline: m.process.gateway.now().Add(base.RequestTimeout),
	}
	c.done = func(msg proto.Message, err error) {
		if err != nil {
			return
		}
		resp := msg.(*pb.RangeResponse)
		remaining := len(resp.Kvs)
		onDeleted := func(_ proto.Message, err error) {
			if err == nil {
				remaining--
			}
			if remaining == 0 {
				m.published[base.RangeID(d.RangeId)] = max(m.published[base.RangeID(d.RangeId)], d.Generation)
			}
		}
		if remaining == 0 {
			remaining = 1
			onDeleted(nil, nil)
			return
		}
		for _, kv := range resp.Kvs {
			m.proposeCommand(base.KeyspaceMeta, kv.Key, &kvpb.Command{Body: &kvpb.Command_UnpublishDescriptor{
				UnpublishDescriptor: &kvpb.UnpublishDescriptor{Key: bytes.Clone(kv.Key), Generation: d.Generation},
			}}, onDeleted)
		}
	}
	m.process.gateway.begin(c)
}
