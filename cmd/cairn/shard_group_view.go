package main

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// shardGroupView is the output for a shard group. Scripts rely on its JSON: fields may only be added.
type shardGroupView struct {
	Name   string `json:"name"`
	Shards uint32 `json:"shards"` // 0 if the number could not be read
	Acks   string `json:"acks"`   // majority, in-sync or async
	State  string `json:"state"`  // creating, active or dropping

	Partition string `json:"partition,omitempty"` // key or hash; empty for a modulo group

	// The numbers that the group's policy asks for. All are 0 if the policy could not be read.
	Replicas  uint32 `json:"replicas,omitempty"`
	Witnesses uint32 `json:"witnesses,omitempty"`
	Observers uint32 `json:"observers,omitempty"`
}

func toShardGroupView(r *metapb.KeyspaceRecord, p *metapb.PlacementPolicy) shardGroupView {
	v := shardGroupView{
		Name:      r.Name,
		Shards:    r.ShardGroup.GetShards(),
		Acks:      currentAcks(r, nil /* list */),
		State:     enumString("KEYSPACE_STATE_", r.State.String()),
		Replicas:  p.GetReplicas(),
		Witnesses: p.GetWitnesses(),
		Observers: p.GetObservers(),
	}
	if cli.IsPartitioned(r) {
		v.Partition = partitionName(r)
	}
	return v
}

// shardGroups prints groups. The table has columns for the partition and the roles only if a group uses them.
func (p printer) shardGroups(views ...shardGroupView) error {
	hasRoles := slices.ContainsFunc(views, func(v shardGroupView) bool { return v.Witnesses+v.Observers > 0 })
	rows := [][]string{{"GROUP", "SHARDS", "ACKS", "STATE"}}
	hasSpans := slices.ContainsFunc(views, func(v shardGroupView) bool { return v.Partition != "" })
	if hasSpans {
		rows[0] = append(rows[0], "PARTITION")
	}
	if hasRoles {
		rows[0] = append(rows[0], "REPLICAS", "WITNESSES", "OBSERVERS")
	}
	for _, v := range views {
		row := []string{v.Name, fmt.Sprint(v.Shards), v.Acks, v.State}
		if v.Shards == 0 {
			row[1] = "unknown"
		}
		if hasSpans {
			row = append(row, cmp.Or(v.Partition, "modulo"))
		}
		if hasRoles {
			row = append(row, fmt.Sprint(v.Replicas), fmt.Sprint(v.Witnesses), fmt.Sprint(v.Observers))
		}
		rows = append(rows, row)
	}
	return p.Rows(views, rows)
}
