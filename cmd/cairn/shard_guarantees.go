package main

import (
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/shardstatus"
	"github.com/cairndb/cairn/meta/desc"
)

// guaranteesView is the output for the guarantees that are in force for a shard. Cairn cannot verify how a database
// fences, syncs or commits, so the table words those guarantees as declarations.
type guaranteesView struct {
	Replication string `json:"replication"`
	Volatile    bool   `json:"volatile"` // some voter does not sync a write before it acknowledges it
	// Fencing is the weakest level that a voter reports, or empty. Unreported has the nodes of the voters without one.
	Fencing    string   `json:"fencing"`
	Unreported []uint64 `json:"fencing_unreported,omitempty"`

	mode  desc.Mode
	level metapb.ShardFencing
}

// toGuaranteesView returns nil if the shard has no data, or if its descriptor is unknown.
func toGuaranteesView(st *clusterpb.ShardStatus) *guaranteesView {
	mode := desc.ModeOf(st.Descriptor_)
	if mode == desc.ModeNone || mode == desc.ModeDataless {
		return nil
	}
	v := &guaranteesView{Replication: mode.String(), mode: mode}
	for _, r := range st.Descriptor_.Replicas {
		if inNew, inOld := desc.Votes(r.Role); r.Kind != desc.Copy || !inNew && !inOld {
			continue
		}
		reported := shardstatus.CopyOn(st, r.NodeId).GetGuarantees()
		v.Volatile = v.Volatile || reported.GetVolatile()
		if level := reported.GetFencing(); level == 0 {
			v.Unreported = append(v.Unreported, r.NodeId)
		} else if v.level == 0 || level < v.level {
			v.level = level
		}
	}
	v.Fencing, _ = describeFencing(v.level)
	return v
}

// guaranteeRows returns an empty line and the table of a shard's guarantees. v may be nil.
func (p printer) guaranteeRows(v *guaranteesView) [][]string {
	if v == nil {
		return nil
	}
	level, meaning := describeFencing(v.level)
	if v.level != 0 && len(v.Unreported) > 0 {
		meaning += " No level is known for " + p.nodes.List(v.Unreported) + "."
	}
	return [][]string{
		nil,
		{"GUARANTEE", "LEVEL", "MEANING"},
		{"fencing", orDash(level), meaning},
		{"acknowledgement", v.Replication, v.describeAcknowledgement()},
	}
}

func describeFencing(level metapb.ShardFencing) (name, meaning string) {
	switch level {
	case metapb.ShardFencing_SHARD_FENCING_WATCHDOG:
		return "watchdog", "The agent declares that a former leader can continue to serve while the agent is stopped."
	case metapb.ShardFencing_SHARD_FENCING_MODULE:
		return "module", "The agent declares that a former leader stops serving, even if the agent is stopped."
	case metapb.ShardFencing_SHARD_FENCING_BUILT_IN:
		return "built-in", "The database declares that it fences its own leaders."
	}
	return "", "No copy declares how it is fenced."
}

func (v *guaranteesView) describeAcknowledgement() string {
	switch {
	case v.Volatile:
		return "The database declares that the write is only in memory. A failover or a crash may lose it."
	case v.mode == desc.ModeAsync:
		return "The leader has the write. A failover may lose it."
	case v.mode == desc.ModeInSync:
		return "All copies of the in-sync set have the write, so a failover keeps it."
	case v.mode == desc.ModeSelfElecting:
		return "The database declares that its own Raft has committed the write."
	}
	return "A majority of the copies has the write, so a failover keeps it."
}
