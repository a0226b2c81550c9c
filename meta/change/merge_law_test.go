package change_test

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/raftgroup"
)

// The simulated world has three neighbours on three nodes, each with a log and the product's state machine, and any
// number of Merges for any two of them, started with possibly outdated descriptors. A proposal is committed now, later
// or never, and its proposer may not learn the outcome. Each node applies logs at its own pace, and deletes its replica
// of a range when it applies the range's merge. So a subsumed range can commit entries as long as a quorum of its
// replicas has not applied the merge.
const lawSpace = base.KeyspaceID(9)

type lawRange struct {
	id       base.RangeID
	machine  *apply.Replica
	log      []lawEntry
	history  []*metapb.RangeDescriptor // all previous descriptors
	subsumed bool                      // subsumed by a committed merge
	applied  map[base.NodeID]int       // number of applied entries, by nodes with a replica
}

type lawEntry struct {
	merges []*kvpb.FrozenRange
	splits []base.RangeID
	after  *metapb.RangeDescriptor
	index  uint64
}

type law struct {
	t         *testing.T
	rand      *base.Rand
	trace     bytes.Buffer
	eng       engine.Engine
	ranges    map[base.RangeID]*lawRange
	undecided []*change.MergeProposal // proposals that may still be committed
	runs      []*change.Merge
	nextID    base.RangeID
	merges    int
	thawed    int
	out       apply.Result
}

var lawNodes = []base.NodeID{1, 2, 3}

func newLaw(t *testing.T, seed uint64) *law {
	l := &law{t: t, rand: base.NewRand(seed), eng: engine.NewMem(), ranges: map[base.RangeID]*lawRange{}, nextID: 20}
	for i, bounds := range [][2]string{{"", "c"}, {"c", "k"}, {"k", ""}} {
		d := desctest.First(base.RangeID(8+i), lawSpace)
		d.Start, d.End, d.Generation, d.NextReplicaId = []byte(bounds[0]), []byte(bounds[1]), uint64(1+i), 4
		for _, n := range lawNodes[1:] {
			d.Replicas = append(d.Replicas, &metapb.Replica{
				ReplicaId: uint64(n),
				NodeId:    uint64(n),
				Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
			})
		}
		b := l.eng.NewBatch()
		l.must(apply.Bootstrap(b, d))
		l.must(b.CommitNoSync())
		l.must(b.Close())
		r := l.load(base.RangeID(d.RangeId))
		for _, n := range lawNodes {
			r.applied[n] = 0
		}
	}
	return l
}

func (l *law) must(err error) {
	l.t.Helper()
	if err != nil {
		l.fatalf("%v", err)
	}
}

func (l *law) logf(format string, args ...any) { fmt.Fprintf(&l.trace, format+"\n", args...) }

func (l *law) fatalf(format string, args ...any) {
	l.t.Helper()
	l.t.Fatalf("%s"+format, append([]any{l.trace.String()}, args...)...)
}

func (l *law) load(id base.RangeID) *lawRange {
	sm, err := apply.Load(l.eng, id)
	l.must(err)
	l.ranges[id] = &lawRange{
		id:      id,
		machine: sm,
		history: []*metapb.RangeDescriptor{sm.Descriptor()},
		applied: map[base.NodeID]int{},
	}
	return l.ranges[id]
}

// holders returns the ranges that would accept a request for a key, including subsumed ones.
func (l *law) holders(key []byte) (out []*lawRange) {
	for _, id := range slices.Sorted(maps.Keys(l.ranges)) {
		if r := l.ranges[id]; desc.Contains(r.machine.Descriptor(), lawSpace, key) && len(r.applied) >= 2 {
			out = append(out, r)
		}
	}
	return out
}

func (l *law) draw(n int) int { return int(l.rand.Int63n(int64(n))) }

// commit commits a command in a range with a quorum, and checks the invariants.
func (l *law) commit(r *lawRange, cmd *kvpb.Command) (proto.Message, error) {
	before := r.machine.Descriptor()
	raw, err := proto.Marshal(cmd)
	l.must(err)
	index := r.machine.AppliedIndex() + 1
	b := l.eng.NewIndexedBatch()
	e := &raftpb.Entry{
		Index: new(index),
		Term:  new(uint64(apply.InitialTerm)),
		Type:  raftpb.EntryNormal.Enum(),
		Data:  raftgroup.EncodeProposal(raftgroup.ProposalID{Node: 1, Seq: index}, raw),
	}
	counters := r.machine.Counters()
	l.logf("%s, %s: %s", r.id, desc.Format(before), command(cmd))
	data := eval.NewApplier(b)
	l.must(r.machine.Apply(data, []*raftpb.Entry{e}, 1, &l.out))
	l.must(data.Close())
	now := r.machine.Descriptor()
	if r.subsumed && (now != before || r.machine.Counters() != counters) {
		l.fatalf("%s was subsumed, but continued as %s", desc.Format(before), desc.Format(now))
	}
	for _, m := range l.out.Merges {
		l.merged(r, m)
		if at := int64(r.machine.Counters().Revision); at < m.Revision || at < int64(counters.Revision) {
			l.fatalf("%s is at revision %d after it subsumed a range at %d", r.id, at, m.Revision)
		}
	}
	l.must(b.CommitNoSync())
	l.must(b.Close())
	entry := lawEntry{merges: slices.Clone(l.out.Merges), after: now, index: index}
	for _, d := range l.out.Splits {
		l.load(base.RangeID(d.RangeId))
		entry.splits = append(entry.splits, base.RangeID(d.RangeId))
	}
	r.log = append(r.log, entry)
	if desc.IsFrozen(before) && !desc.IsFrozen(now) {
		l.thawed++
	}
	if now != before {
		l.logf("\tis now %s", desc.Format(now))
		r.history = append(r.history, now)
	}
	return l.out.Outcomes[0].Response, l.out.Outcomes[0].Err
}

// merged verifies that the subsumed range will never change again, and that every node has all of it.
func (l *law) merged(left *lawRange, m *kvpb.FrozenRange) {
	right := l.ranges[base.RangeID(m.Descriptor_.RangeId)]
	switch {
	case right.subsumed:
		l.fatalf("%s was subsumed twice", right.id)
	case !desc.Equal(right.machine.Descriptor(), m.Descriptor_):
		l.fatalf("%s was subsumed as %s, but has continued as %s",
			right.id, desc.Format(m.Descriptor_), desc.Format(right.machine.Descriptor()))
	case m.Revision != int64(right.machine.Counters().Revision) ||
		m.Compacted != int64(right.machine.Counters().Compacted):
		l.fatalf("%s was subsumed at revision %d, but is at %d",
			right.id, m.Revision, right.machine.Counters().Revision)
	}
	for _, n := range lawNodes {
		if at, ok := right.applied[n]; !ok || at == 0 || right.log[at-1].index < m.AppliedIndex {
			l.fatalf("%s subsumes %s, but %s has not applied all of its entries", left.id, right.id, n)
		}
	}
	right.subsumed = true
	l.merges++
}

// apply applies one more entry of a range on a node.
func (l *law) apply(r *lawRange, n base.NodeID) {
	at, ok := r.applied[n]
	if !ok || at == len(r.log) {
		return
	}
	for _, id := range r.log[at].splits {
		l.ranges[id].applied[n] = 0
	}
	for _, m := range r.log[at].merges {
		delete(l.ranges[base.RangeID(m.Descriptor_.RangeId)].applied, n)
	}
	r.applied[n]++
}

// confirmed returns the number of nodes that have applied a generation of a range.
func (l *law) confirmed(c *change.MergeConfirm) (n int) {
	for _, node := range c.Nodes {
		r := l.ranges[c.Range]
		if at, ok := r.applied[node]; ok && at > 0 && desc.Generation(r.log[at-1].after) >= c.Generation {
			n++
		}
	}
	return n
}

var errLost = errors.New("response lost")

// step performs the next step of a Merge with a random outcome. With fair, the step succeeds.
func (l *law) step(run *change.Merge, fair bool) {
	luck := 0
	if !fair {
		luck = l.draw(8)
	}
	switch step := run.Next(); {
	case step.Propose != nil:
		holders := l.holders(step.Propose.Key)
		if len(holders) == 0 || luck == 1 {
			run.Answered(nil, &base.NotLeader{})
			return
		}
		if luck == 2 {
			l.undecided = append(l.undecided, step.Propose)
			run.Answered(nil, &base.Ambiguous{Cause: errLost})
			return
		}
		to := holders[l.draw(len(holders))]
		resp, err := l.commit(to, step.Propose.Command)
		if luck == 3 {
			resp, err = nil, &base.Ambiguous{Cause: errLost}
		}
		run.Answered(resp, err)
	case step.Confirm != nil:
		for _, n := range step.Confirm.Nodes { // usually, they respond quickly
			for r := l.ranges[step.Confirm.Range]; luck > 2 && r.applied[n] < len(r.log); {
				if _, ok := r.applied[n]; !ok {
					break
				}
				l.apply(r, n)
			}
		}
		n := l.confirmed(step.Confirm)
		if n > 0 && luck == 1 {
			n = l.draw(n)
		}
		run.Confirmed(n)
	case step.Lookup != nil:
		holders := l.holders(step.Lookup.Key)
		if len(holders) == 0 || luck == 1 {
			run.Found(nil, errLost)
			return
		}
		run.Found(holders[l.draw(len(holders))].machine.Descriptor(), nil)
	}
}

// live returns the ranges that are not subsumed, in key order.
func (l *law) live() (out []*lawRange) {
	for _, r := range l.ranges {
		if !r.subsumed {
			out = append(out, r)
		}
	}
	slices.SortFunc(out, func(a, b *lawRange) int {
		return bytes.Compare(a.machine.Descriptor().Start, b.machine.Descriptor().Start)
	})
	return out
}

// begin starts a merge of two neighbours, whose descriptors may be outdated.
func (l *law) begin() {
	live := l.live()
	known := func(r *lawRange) *metapb.RangeDescriptor {
		if l.draw(4) == 0 {
			return r.history[l.draw(len(r.history))]
		}
		return r.machine.Descriptor()
	}
	if at := l.draw(len(live)); at+1 < len(live) {
		l.runs = append(l.runs, change.BeginMerge(known(live[at]), known(live[at+1])))
	}
}

// act performs a random action.
func (l *law) act() {
	ids := slices.Sorted(maps.Keys(l.ranges))
	r := l.ranges[ids[l.draw(len(ids))]]
	switch l.draw(12) {
	case 0:
		l.begin()
	case 1: // a leader completes a frozen or merged range, possibly with an outdated descriptor
		d := r.history[max(0, len(r.history)-1-l.draw(3))]
		if desc.IsFrozen(d) {
			l.runs = append(l.runs, change.ResumeMerge(d))
		} else if d.Absorbing != 0 {
			l.runs = append(l.runs, change.FinishMerge(d))
		}
	case 2: // a delayed proposal is committed
		if len(l.undecided) > 0 {
			i := l.draw(len(l.undecided))
			p := l.undecided[i]
			l.undecided = slices.Delete(l.undecided, i, i+1)
			if holders := l.holders(p.Key); len(holders) > 0 {
				_, _ = l.commit(holders[l.draw(len(holders))], p.Command) // its proposer does not learn the outcome
			}
		}
	case 3: // a range is split, possibly at a key where one started before
		d := r.machine.Descriptor()
		key := []byte([]string{"c", "f", "k"}[l.draw(3)])
		if cmd, err := apply.Split(d, key, l.nextID); err == nil && len(r.applied) >= 2 {
			l.nextID++
			_, err := l.commit(r, cmd)
			l.must(err)
		}
	case 4: // a client writes
		if len(r.applied) >= 2 {
			key := slices.Concat(r.machine.Descriptor().Start, []byte{0})
			raw, err := proto.Marshal(&pb.PutRequest{Key: key, Value: []byte("v")})
			l.must(err)
			_, err = l.commit(r, &kvpb.Command{NowMicros: 1000, Body: &kvpb.Command_Put{Put: raw}})
			if (err == nil) == desc.IsFrozen(r.machine.Descriptor()) {
				l.fatalf("write to %s: %v", desc.Format(r.machine.Descriptor()), err)
			}
		}
	case 5, 6, 7: // nodes apply entries
		n := lawNodes[l.draw(len(lawNodes))]
		for range 1 + l.draw(8) {
			l.apply(r, n)
		}
	default: // a Merge continues, or its driver fails
		if len(l.runs) == 0 {
			return
		}
		i := l.draw(len(l.runs))
		if l.runs[i].Next().Done == nil && l.draw(12) > 0 {
			l.step(l.runs[i], false)
			return
		}
		l.runs = slices.Delete(l.runs, i, i+1)
	}
}

func (l *law) applyAll() {
	for again := true; again; {
		again = false
		for _, id := range slices.Sorted(maps.Keys(l.ranges)) {
			for _, n := range lawNodes {
				if at, ok := l.ranges[id].applied[n]; ok && at < len(l.ranges[id].log) {
					l.apply(l.ranges[id], n)
					again = true
				}
			}
		}
	}
}

// settle simulates the nodes without further faults: all entries are applied, and each leader completes unfinished
// merges.
func (l *law) settle() {
	for range 10 {
		l.applyAll()
		open := false
		for _, r := range l.live() {
			d := r.machine.Descriptor()
			var run *change.Merge
			switch {
			case desc.IsFrozen(d):
				run = change.ResumeMerge(d)
			case d.Absorbing != 0:
				run = change.FinishMerge(d)
			default:
				continue
			}
			open = true
			for run.Next().Done == nil {
				l.applyAll()
				l.step(run, true)
			}
		}
		if !open {
			return
		}
	}
	for _, r := range l.live() {
		l.t.Logf("%s", desc.Format(r.machine.Descriptor()))
	}
	l.fatalf("a merge does not end")
}

// TestConcurrentMergesKeepTiling runs many merges concurrently, some of which fail at any step. No range may be
// subsumed and continue as well. The remaining ranges must cover the keyspace exactly once. Without further faults, no
// range stays frozen or waits for the end of a merge.
func TestConcurrentMergesKeepTiling(t *testing.T) {
	merges, given := 0, 0
	for seed := range uint64(1500) {
		l := newLaw(t, seed)
		l.logf("seed %d", seed)
		for range 20 + l.draw(300) {
			l.act()
		}
		l.runs = nil
		l.settle()
		end := []byte{}
		live := l.live()
		for i, r := range live {
			d := r.machine.Descriptor()
			if !bytes.Equal(d.Start, end) || (len(d.End) == 0) != (i == len(live)-1) {
				l.fatalf("%s does not start at %q", desc.Format(d), end)
			}
			end = d.End
		}
		merges += l.merges
		given += l.thawed
	}
	t.Logf("%d merges, %d ranges unfrozen", merges, given)
	if merges < 300 || given < 300 {
		t.Error("too few merges or aborts were tested")
	}
}
