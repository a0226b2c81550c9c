package main

import (
	"fmt"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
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
		State:  "no leader",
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
	}
	switch c := copyOn(st, l.GetNodeId()); {
	case c.GetServes():
		v.State, v.Leader, v.Endpoint, v.QPS = "led", l.NodeId, l.Endpoint, c.Rate
	case v.Upstream != "":
		v.State = "following"
	case desc.IsStopped(d):
		v.State = "stopped"
	case c != nil && d.GetShard().GetUnsettled():
		v.State = "opening"
	case c != nil && l.Closed && !desc.BeginsLineage(d):
		v.State = "handing over"
	}
	return v
}

func toCopyView(d *metapb.RangeDescriptor, r *metapb.Replica, c, leader *clusterpb.CopyStatus) copyView {
	v := copyView{
		Node:     r.NodeId,
		roleView: toRoleView(d, r),
		State:    "complete",
		Bytes:    c.GetBytes(),
		Waiting:  c.GetWaiting(),
		Warnings: c.GetWarnings(),
	}
	for _, p := range c.GetBackupProblems() {
		v.Warnings = append(v.Warnings, p.Cause)
	}
	for _, f := range leader.GetFollowers() {
		if f.ReplicaId == r.ReplicaId {
			v.Replay = new(f.BytesLeft + f.BytesUnapplied)
			v.State, v.Lag = "behind", &f.BytesLeft
			if f.Stalled {
				v.State = "stalled"
			} else if f.CaughtUp {
				v.State = "caught up"
			}
		}
	}
	switch {
	case r.Kind == desc.Witness && c != nil:
		v.State = "voting"
		return v
	case c.GetPosition() == nil:
		v.State = "no data"
		return v
	case c == leader:
		v.State = "leading"
	case !c.Whole:
		v.State = "copying"
	}
	v.Position = fmt.Sprintf("%d:%d", c.Position.Epoch, c.Position.Offset)
	return v
}
