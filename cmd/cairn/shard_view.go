package main

import (
	"cmp"
	"fmt"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/shardstatus"
	"github.com/cairndb/cairn/meta/desc"
)

// shardView is the output for a shard. Scripts rely on its JSON: fields may only be added.
type shardView struct {
	descriptor *metapb.RangeDescriptor

	Shard    uint32   `json:"shard"`
	Range    uint64   `json:"range"`
	State    string   `json:"state"`
	Paused   bool     `json:"paused"`
	Leader   uint64   `json:"leader"` // the leader's node; 0 if no copy serves
	Endpoint string   `json:"endpoint"`
	Epoch    uint64   `json:"epoch"`
	Bytes    uint64   `json:"bytes"` // size of the largest copy
	QPS      float64  `json:"rate"`
	Copies   []uint64 `json:"copies"` // the nodes that have a copy, apart from observers

	Witnesses []uint64 `json:"witnesses,omitempty"`
	Observers []uint64 `json:"observers,omitempty"`
	InSync    []uint64 `json:"in_sync,omitempty"`  // only for a shard with an in-sync set
	Upstream  string   `json:"upstream,omitempty"` // the foreign primary that the shard follows
	splitsView

	Owns   string `json:"owns,omitempty"`         // the keys of the shard, in the words of its database
	Memory uint64 `json:"memory_bytes,omitempty"` // what placement counts for each copy, according to the leader

	// Only in cairn shard show.
	Members    []copyView        `json:"members,omitempty"`
	Guarantees *guaranteesView   `json:"guarantees,omitempty"`
	Backups    *backupStatusView `json:"backups,omitempty"`
	Warnings   []string          `json:"warnings,omitempty"`
	Events     []eventView       `json:"events,omitempty"`
}

type copyView struct {
	Node uint64 `json:"node"`
	roleView
	State    string   `json:"state"`
	Position string   `json:"position"` // EPOCH:OFFSET; empty: unknown
	Bytes    uint64   `json:"bytes"`
	Lag      *uint64  `json:"lag_bytes"`        // null: unknown
	Replay   *uint64  `json:"replay_lag_bytes"` // includes Lag
	Waiting  string   `json:"waiting"`
	Warnings []string `json:"warnings,omitempty"`
}

func toShardView(st *clusterpb.ShardStatus) shardView {
	d, l := st.Descriptor_, st.Descriptor_.GetShardLeader()
	v := shardView{
		Shard:  st.Shard,
		Range:  d.GetRangeId(),
		State:  shardstatus.State(st),
		Paused: d.GetShard().GetPaused(),
		Epoch:  l.GetEpoch(),
		Copies: desc.NodesOfKind(d, desc.Copy),

		Witnesses:  desc.NodesOfKind(d, desc.Witness),
		Observers:  desc.NodesOfKind(d, desc.Observer),
		InSync:     desc.InSyncNodes(d),
		Upstream:   d.GetShard().GetUpstream(),
		splitsView: toSplitsView(st),
		descriptor: d,
	}
	for _, c := range st.Copies {
		v.Bytes = max(v.Bytes, c.Bytes)
		v.Owns = cmp.Or(v.Owns, c.Owns)
	}
	if c := shardstatus.Leader(st); c != nil {
		v.Leader, v.Endpoint, v.QPS = l.NodeId, l.Endpoint, c.Rate
		v.Memory = c.MemoryBytes
	}
	return v
}

func toCopyView(st *clusterpb.ShardStatus, r *metapb.Replica) copyView {
	c, state := shardstatus.CopyOn(st, r.NodeId), shardstatus.StateOf(st, r)
	v := copyView{
		Node:     r.NodeId,
		roleView: toRoleView(st.Descriptor_, r),
		State:    string(state),
		Bytes:    c.GetBytes(),
		Waiting:  c.GetWaiting(),
		Warnings: shardstatus.Warnings(c),
	}
	if f := shardstatus.Follower(st, r); f != nil {
		v.Lag, v.Replay = &f.BytesLeft, new(f.BytesLeft+f.BytesUnapplied)
	}
	if state != shardstatus.Voting && state != shardstatus.NoData {
		v.Position = fmt.Sprintf("%d:%d", c.Position.Epoch, c.Position.Offset)
	}
	return v
}
