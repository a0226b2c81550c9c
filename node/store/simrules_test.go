package store

import (
	"errors"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
)

// These checks run at every step of a simulation on engine.Mem, which provides the state after a crash.

// logsIn returns the Raft logs that a start would find in an image of the disk.
func (n *simNode) logsIn(img engine.Engine) *logStore {
	tails, err := ReadTails(img)
	must(n.cluster.t, err)
	return &logStore{eng: img, tails: tails}
}

// checkSent checks that a response reports only durable state: the vote, the appended entries, the term and the replica
// id.
func (n *simNode) checkSent(frame []byte, to base.NodeID) {
	t := n.cluster.t
	ms, err := decodeRaftFrame(frame, n.id, to)
	must(t, err)
	var left *logStore // the state after a crash, read when it is needed
	for i := range ms {
		m := ms[i].Raft
		if m == nil || m.GetReject() || m.GetType() != raftpb.MsgAppResp && m.GetType() != raftpb.MsgVoteResp {
			continue
		}
		if left == nil {
			left = n.logsIn(n.disk.(*memDisk).eng.Crash(0))
		}
		l, err := left.Load(ms[i].Range)
		must(t, err)
		switch {
		case l.ReplicaID != ms[i].FromReplica:
			t.Fatalf("%s sent %s as replica %d, and has the durable id %d",
				n.id, m.GetType(), ms[i].FromReplica, l.ReplicaID)
		case l.HardState.GetTerm() < m.GetTerm():
			t.Fatalf("%s sent %s in term %d, and has the durable term %d",
				n.id, m.GetType(), m.GetTerm(), l.HardState.GetTerm())
		case m.GetType() == raftpb.MsgVoteResp && l.HardState.GetTerm() == m.GetTerm() &&
			l.HardState.GetVote() != m.GetTo():
			t.Fatalf("%s voted for %d in term %d, and has the durable state %v",
				n.id, m.GetTo(), m.GetTerm(), l.HardState)
		case m.GetType() == raftpb.MsgAppResp && l.LastIndex < m.GetIndex() && l.Applied < m.GetIndex():
			t.Fatalf("%s acknowledged entries of %s up to %d, and has durable ones up to %d",
				n.id, ms[i].Range, m.GetIndex(), l.LastIndex)
		}
		n.cluster.checked++
	}
}

// checkImages checks the state after a crash that keeps any prefix of the unsynced batches: the data is that of the
// applied index, and the log around it has no gap.
func (n *simNode) checkImages() {
	mem := n.disk.(*memDisk).eng
	for k := range mem.Unsynced() + 1 {
		img := mem.Crash(k)
		for _, id := range n.cluster.ranges {
			n.checkImage(img, id)
		}
	}
}

func (n *simNode) checkImage(img engine.Engine, id base.RangeID) {
	t := n.cluster.t
	logs := n.logsIn(img)
	l, err := logs.Load(id)
	must(t, err)
	if l.ReplicaID == 0 {
		if _, err := img.Get(keys.RangeDescriptor(id)); !errors.Is(err, engine.ErrNotFound) {
			t.Fatalf("%s: after a crash, %s has a descriptor and no replica id: %v", n.id, id, err)
		}
		return
	}
	v, err := apply.ReadView(img, id)
	if l.Descriptor == nil {
		return // no snapshot yet
	}
	must(t, err)
	if l.Truncated.Index > l.Applied || l.Applied > l.LastIndex {
		t.Fatalf("%s: after a crash, %s has the log (%d, %d] and the applied index %d",
			n.id, id, l.Truncated.Index, l.LastIndex, l.Applied)
	}
	sum, err := apply.Checksum(img, &v)
	must(t, err)
	if want, ok := n.cluster.sums[appliedAt{id, v.AppliedIndex}]; ok && want != sum {
		t.Fatalf("%s: after a crash, the data of %s differs from that of its applied index %d",
			n.id, id, v.AppliedIndex)
	} else if ok {
		n.cluster.compared++
	}
	term := l.Truncated.Term
	for i := l.Truncated.Index + 1; i <= l.LastIndex; i++ {
		now, err := logs.Term(id, i)
		must(t, err)
		if now < term || now > l.HardState.GetTerm() {
			t.Fatalf("%s: entry %d of %s: got term %d, want it between %d and %d",
				n.id, i, id, now, term, l.HardState.GetTerm())
		}
		term = now
	}
}
