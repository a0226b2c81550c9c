package main

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// newNode returns the commands for nodes.
func newNode(e cli.Env) *cobra.Command {
	c := &cobra.Command{Use: "node", Short: "List, drain, decommission and remove nodes"}
	c.AddCommand(newNodeLs(e))
	c.AddCommand(newNodeMatrix(e))
	c.AddCommand(nodeChanges(e)...)
	return c
}

func newNodeLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls", Aliases: []string{"list"},
		Short: "List the nodes with their state and health",
		Long: `List the nodes with their state and health, as determined by the leader of the keyspace sys. REASON
explains the state. HEARTBEAT is the time since the node's last heartbeat; nodes send one per second. DISK is the
fullest disk of the node's store and databases; --pools lists them all.

STATE:
  joining   admitted, but not started as a member yet
  active    healthy
  suspect   most nodes that share ranges with it have lost contact with it; its replicas are not replaced yet
  failed    suspect for longer than the policy replace_after; its replicas are being replaced; it can return
  leaving   being decommissioned
  left      decommissioned or removed; it cannot return
  replaced  replaced by another node after its store was lost; it cannot return

FLAGS:
  cordoned  gets no new replicas or leaders
  draining  hands over its leaders, and gets no new replicas or leaders
  slow      has a slower disk or CPU than the other nodes, as explained in REASON`,
		Example: `  cairn node ls
  cairn node ls --pools
  cairn node ls -o json | jq '.nodes[] | select(.state != "active") | .why'`,
		Args: cobra.NoArgs,
	}
	pools := c.Flags().Bool("pools", false, "list each node's disks and memory, with the room for new copies")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		resp, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{})
		if err != nil {
			return err
		}
		v := toNodesView(resp)
		if !out.JSON {
			out.nodes = cli.DirectoryOf(cli.RecordsOf(resp))
		}
		table := v.table
		if *pools {
			table = v.poolsTable
		}
		if err := out.Rows(v, table(out.nodes)); err != nil {
			return err
		}
		if v.Cached {
			const warning = "warning: the keyspace sys is unavailable: showing the records cached by the node at --host"
			if _, err := fmt.Fprintln(e.Err, warning); err != nil {
				return err
			}
		}
		if v.HealthSource == 0 {
			_, err = fmt.Fprintln(e.Err,
				"warning: the node at --host has no recent health data from the leader of sys: "+
					"try another node with --host")
		}
		return err
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

// nodesView is the output of cairn node ls. Scripts rely on its JSON: fields may only be added.
type nodesView struct {
	Nodes []nodeInfoView `json:"nodes"`
	// HealthSource is the leader of sys, which reported the nodes' health. It is 0 if the leader did not respond; then
	// heard_micros, why and load are missing.
	HealthSource uint64 `json:"told_by"`
	// Cached is set if sys was unavailable: the records are then those cached by the node at --host.
	Cached bool `json:"remembered"`
}

type nodeInfoView struct {
	ID          uint64   `json:"id"`
	Name        string   `json:"name"`
	Address     string   `json:"address"`
	Locality    string   `json:"locality"`
	Attributes  []string `json:"attributes"`
	State       string   `json:"state"`
	Flags       []string `json:"flags"` // cordoned, draining, slow
	Version     string   `json:"version"`
	Generation  uint64   `json:"generation"`
	Epoch       uint64   `json:"epoch"`
	Incarnation uint64   `json:"incarnation"`
	Since       int64    `json:"since_unix_micros"` // start of the current state
	Cpus        uint32   `json:"cpus"`

	HeardMicros     int64     `json:"heard_micros"` // time since the last heartbeat; -1: unknown or none
	SuspectedMicros int64     `json:"suspected_micros"`
	Reporters       []uint64  `json:"reporters"`
	Supporters      []uint64  `json:"supporters"`
	Why             string    `json:"why"`
	Slow            string    `json:"slow"` // evidence that the node is slow; empty if it is not
	Load            *loadView `json:"load"` // null: unknown
}

type loadView struct {
	Replicas uint64 `json:"replicas"`
	Leaders  uint64 `json:"leaders"`
	Bytes    uint64 `json:"bytes"`
	poolsView
	RequestsPerSecond      float64 `json:"requests_per_second"`
	CPUPermille            uint32  `json:"cpu_permille"`
	SyncMicros             int64   `json:"sync_micros"`
	PutMicros              int64   `json:"put_micros"`
	PutNormalMicros        int64   `json:"put_normal_micros"`
	LateMicros             int64   `json:"late_micros"`
	SnapshotsSending       uint32  `json:"snapshots_sending"`
	SnapshotsReceiving     uint32  `json:"snapshots_receiving"`
	SnapshotBytesPerSecond uint64  `json:"snapshot_bytes_per_second"`
}

func toNodesView(resp *clusterpb.ListNodesResponse) *nodesView {
	v := &nodesView{Nodes: []nodeInfoView{}, HealthSource: resp.ToldBy, Cached: resp.Remembered}
	for _, n := range resp.Nodes {
		r, h := n.Record, n.Health
		info := nodeInfoView{
			ID:              r.NodeId,
			Name:            r.Name,
			Address:         r.Address,
			Locality:        localityString(r.Locality),
			Attributes:      append([]string{}, r.Attributes...),
			State:           enumString("NODE_STATE_", r.State.String()),
			Flags:           []string{},
			Version:         r.Version,
			Generation:      r.Generation,
			Epoch:           r.Epoch,
			Incarnation:     r.Incarnation,
			Since:           r.SinceUnixMicros,
			Cpus:            r.Cpus,
			HeardMicros:     -1,
			Reporters:       append([]uint64{}, h.GetReporters()...),
			Supporters:      append([]uint64{}, h.GetSupporters()...),
			SuspectedMicros: h.GetSuspectedMicros(),
			Why:             h.GetWhy(),
			Slow:            h.GetSlow(),
		}
		if h != nil {
			info.HeardMicros = max(-1, h.HeardMicros)
		} else {
			info.Why = r.Reason
		}
		if r.Cordoned {
			info.Flags = append(info.Flags, "cordoned")
		}
		if r.Draining {
			info.Flags = append(info.Flags, "draining")
		}
		if info.Slow != "" {
			info.Flags = append(info.Flags, "slow")
		}
		if l := h.GetLoad(); l != nil {
			info.Load = &loadView{
				l.Replicas, l.Leaders, l.Bytes, toPoolsView(l), l.RequestsPerSecond,
				l.CpuPermille, l.SyncMicros, l.PutMicros,
				l.PutNormalMicros, l.LateMicros, l.SnapshotsSending, l.SnapshotsReceiving, l.SnapshotBytesPerSecond,
			}
		}
		v.Nodes = append(v.Nodes, info)
	}
	return v
}

// table returns the nodes as rows of a table.
func (v *nodesView) table(names *cli.Directory) [][]string {
	rows := [][]string{
		{"NODE", "ID", "ADDRESS", "LOCALITY", "STATE", "FLAGS", "VERSION",
			"REPLICAS", "LEADERS", "DISK", "HEARTBEAT", "REASON"},
	}
	for _, n := range v.Nodes {
		replicas, leaders, disk, heartbeat := "-", "-", "-", "-"
		if l := n.Load; l != nil && n.State != "left" && n.State != "replaced" {
			replicas, leaders = strconv.FormatUint(l.Replicas, 10), strconv.FormatUint(l.Leaders, 10)
			if n.State == "suspect" || n.State == "failed" {
				leaders = "-" // the count is from the node's last heartbeat, and out of date
			}
			if l.DiskBytes > 0 {
				disk = fmt.Sprintf("%d%% of %s", l.DiskUsed*100/l.DiskBytes, bytesString(l.DiskBytes))
			}
		}
		if n.HeardMicros >= 0 {
			heartbeat = (time.Duration(n.HeardMicros) * time.Microsecond).Round(100*time.Millisecond).String() + " ago"
		}
		reason := n.Why
		if n.Slow != "" {
			reason = "slow: " + n.Slow + "; " + reason
		}
		rows = append(rows, []string{
			names.Name(n.ID), fmt.Sprintf("n%d", n.ID), n.Address, orDash(n.Locality), n.State,
			orDash(strings.Join(n.Flags, ",")), orDash(n.Version), replicas,
			leaders, disk, heartbeat, orDash(names.WithNames(reason)),
		})
	}
	return rows
}
