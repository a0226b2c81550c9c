package raftgroup

import (
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/base"
)

// Contradiction is the error if a leader's log conflicts with the committed log of this replica: the leader lacks or
// contradicts committed entries, or relies on entries that this replica acknowledged and no longer has. Raft rules out
// both unless a node loses durable writes, so one of the two nodes runs on an older copy of its store.
type Contradiction struct {
	Range  base.RangeID
	Leader base.NodeID
	What   string
}

func (e *Contradiction) Error() string {
	return fmt.Sprintf("%s: the committed log here contradicts that of the leader, %s: %s. "+
		"One of the two nodes runs on an older copy of its store, or its disk has lost writes. "+
		"This node has stopped to protect its data: do not delete its store before you know which one is older "+
		"(docs/how-to/troubleshoot/damaged-data.md#a-store-was-restored-from-a-copy)", e.Range, e.Leader, e.What)
}

// raftPanic is the value of a panic by Raft's logger, which means that Raft found its state corrupt.
type raftPanic string

// step passes a message to Raft. If the message contradicts the committed log, the loop fails with a Contradiction.
func (l *Loop) step(g *group, m *Message, rm *raftpb.Message) {
	contradiction := func(what string) { l.store.fail(&Contradiction{Range: g.id, Leader: m.FromNode, What: what}) }
	if rm.GetTerm() >= g.term {
		if what := g.describeConflict(rm); what != "" {
			contradiction(what)
		}
	}
	defer func() {
		p := recover()
		if p == nil {
			return
		}
		if what, ok := p.(raftPanic); ok && fromLeader(rm) {
			contradiction(string(what))
		}
		panic(p)
	}()
	_ = g.rawNode.Step(rm) // errors only concern messages of unknown peers
}

// describeConflict compares a leader's entries with the committed ones of this replica and describes the difference, if
// any. Raft itself would acknowledge such entries as known, or reject them endlessly. Comparing one entry is enough,
// because logs with equal terms at an index are equal up to it.
func (g *group) describeConflict(m *raftpb.Message) string {
	if m.GetType() != raftpb.MsgApp {
		return ""
	}
	index, term := m.GetIndex(), m.GetLogTerm()
	committed := g.log.hardState.GetCommit()
	for _, e := range m.GetEntries() {
		if e.GetIndex() > committed {
			break
		}
		index, term = e.GetIndex(), e.GetTerm()
	}
	if index > committed {
		return ""
	}
	if own, err := g.log.Term(index); err == nil && own != term {
		return fmt.Sprintf("entry %d is of term %d here and of term %d there, and entries up to %d are committed here",
			index, own, term, committed)
	}
	return ""
}
