package raftgroup

import (
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// When a range merges into its left neighbour, each node subsumes its replica in the batch that applies the merge. The
// batch deletes the descriptor, assigns the keys to the neighbour, and writes a tombstone that rules out new replicas
// of the range. This file removes what the loop still has of the replica. As for every destroyed replica, an Append
// deletes its Raft state. If the node stops in between, it finds a replica whose ID is below the tombstone at the next
// start and deletes it then.

// MergedTombstone is a tombstone above all replica IDs, for ranges that were subsumed or whose keyspace was dropped.
const MergedTombstone = base.ReplicaID(1) << 62

// notifyMerged tells the sender that its range no longer exists. The sender may be waiting for its first snapshot and
// know no other replica to ask.
func (l *Loop) notifyMerged(m *Message, tombstone base.ReplicaID) {
	if tombstone != MergedTombstone {
		return
	}
	l.effects.Messages = append(l.effects.Messages, Message{
		Range:        m.Range,
		FromNode:     l.cfg.Node,
		ToNode:       m.FromNode,
		FromReplica:  m.ToReplica,
		ToReplica:    m.FromReplica,
		StaleReplica: tombstone,
	})
}

// subsume destroys the replica of a range that was subsumed. d is the last descriptor of the range.
func (l *Loop) subsume(id base.RangeID, d *metapb.RangeDescriptor, tombstone base.ReplicaID) {
	const why = "taken over by its left neighbour"
	if g := l.groups[id]; g != nil {
		// Entries committed before the merge froze the range are applied and answered. Later ones have no effect, so
		// clients can retry on the neighbour.
		l.effects.Failed = g.proposals.failAll(&base.RangeMoved{Range: id, Absent: true}, l.effects.Failed)
		// The driver does not install a snapshot of a subsumed range, but reports its batch as durable.
		l.effects.Messages = slices.DeleteFunc(l.effects.Messages, func(m Message) bool {
			return m.Range == id && m.Raft.GetType() == raftpb.MsgAppResp
		})
		l.destroy(g, tombstone, why)
		return
	}
	r := l.hibernated[id]
	if r == nil {
		return
	}
	delete(l.hibernated, id)
	if r.leading {
		l.leaders--
	}
	l.writeTombstone(id, tombstone)
	// Observers do not know the descriptor of a hibernated replica, so report the replica as woken, with its
	// descriptor, and only then as destroyed.
	woken := StateChange{
		Range:      id,
		Replica:    r.replica,
		Term:       r.term,
		Leader:     r.lead,
		LeaderNode: r.fortification.node,
		Descriptor: d,
		Woken:      true,
	}
	destroyed := StateChange{Range: id, Replica: r.replica, Destroyed: true, Descriptor: d, Reason: why}
	l.effects.Changes = append(l.effects.Changes, woken, destroyed)
}

// writeTombstone deletes the stored state of a replica that has no group.
func (l *Loop) writeTombstone(id base.RangeID, tombstone base.ReplicaID) {
	l.tombstones[id] = tombstone
	l.effects.Appends = append(l.effects.Appends, Append{Range: id, Destroy: tombstone})
}
