package main

import (
	"fmt"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/scheduler"
)

// poolsView is the part of a loadView that describes a node's disks and memory.
type poolsView struct {
	// DiskUsed and DiskBytes describe the disk that has the highest share in use.
	DiskUsed  uint64     `json:"disk_used"`
	DiskBytes uint64     `json:"disk_bytes"`
	Pools     []poolView `json:"pools"`
	// NotMeasured lists the groups whose storage reports no pool.
	NotMeasured []string `json:"not_measured,omitempty"`
}

type poolView struct {
	ID       string   `json:"id"`
	Uses     []string `json:"uses"`
	Used     uint64   `json:"used"`
	Capacity uint64   `json:"capacity"`
	Room     uint64   `json:"room"` // for new copies

	pool allocator.Pool
}

func toPoolsView(load *metapb.NodeLoad) poolsView {
	v, pools := poolsView{Pools: []poolView{}}, scheduler.Pools(load)
	for _, p := range pools {
		shown := poolView{ID: p.ID, Used: uint64(p.Used), Capacity: uint64(p.Capacity), Room: uint64(p.Room()), pool: p}
		for _, use := range p.Uses {
			shown.Uses = append(shown.Uses, use.String())
		}
		v.Pools = append(v.Pools, shown)
	}
	if p := scheduler.FullestDisk(pools); p != nil {
		v.DiskUsed, v.DiskBytes = uint64(p.Used), uint64(p.Capacity)
	}
	for _, storage := range load.GetStorages() {
		if len(storage.Pools) == 0 {
			v.NotMeasured = append(v.NotMeasured, storage.Group)
		}
	}
	return v
}

// poolsTable returns the pools of all nodes as rows of a table.
func (v *nodesView) poolsTable(names *cli.Directory) [][]string {
	rows := [][]string{{"NODE", "POOL", "USED", "ROOM", "FOR"}}
	for _, n := range v.Nodes {
		if n.Load == nil || n.State == "left" || n.State == "replaced" {
			continue
		}
		for _, p := range n.Load.Pools {
			used := fmt.Sprintf("%d%% of %s", p.pool.Percent(), bytesString(p.Capacity))
			rows = append(rows, []string{names.Name(n.ID), p.ID, used, bytesString(p.Room), p.pool.Purpose()})
		}
		for _, group := range n.Load.NotMeasured {
			rows = append(rows, []string{names.Name(n.ID), "not measured", "-", "-", group})
		}
	}
	return rows
}
