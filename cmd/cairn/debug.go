package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// newDebug returns the commands for diagnosis.
func newDebug(e cli.Env) *cobra.Command {
	c := &cobra.Command{Use: "debug", Short: "Inspect a node or an incident, and check the cluster's consistency"}
	c.AddCommand(newDebugMetrics(e), newDebugRecords(e), newDebugCheck(e), newDebugBundle(e), newDebugReplay(e))
	return c
}

func newDebugMetrics(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "metrics",
		Short: "Show a node's counters since it started",
		Example: `  cairn debug metrics --host 10.0.0.2:7400 --certs alice
  cairn debug metrics -o json | jq .syncs`,
		Args: cobra.NoArgs,
	}
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		resp, err := cl.NodeStatus(ctx, &clusterpb.NodeStatusRequest{})
		if err != nil {
			return err
		}
		values := map[string]uint64{}
		var rows [][]string
		for _, r := range storeCounters(resp.GetStore()) {
			values[r.name] = r.value
			rows = append(rows, []string{r.name, fmt.Sprint(r.value)})
		}
		return out.Rows(values, rows)
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

type counter struct {
	name  string
	value uint64
}

// storeCounters maps the counters to their printed names.
func storeCounters(m *clusterpb.StoreMetrics) []counter {
	return []counter{
		{"syncs", m.GetSyncs()}, {"bytes_written", m.GetBytesWritten()}, {"disk_bytes", m.GetDiskBytes()},
		{"memtable_bytes", m.GetMemtableBytes()}, {"block_cache_bytes", m.GetBlockCacheBytes()},
		{"compactions", m.GetCompactions()}, {"passes", m.GetPasses()},
		{"snapshots_sent", m.GetSnapshotsSent()}, {"snapshots_failed", m.GetSnapshotsFailed()},
		{"leaders", m.GetLeaders()}, {"leaders_quiescent", m.GetLeadersResting()}, {"frames_sent", m.GetFramesSent()},
		{"leases_lost", m.GetLeasesLost()},
		{"snapshots_installed", m.GetSnapshotsInstalled()}, {"snapshots_resumed", m.GetSnapshotsResumed()},
		{"splits_size", m.GetSplitsSize()}, {"splits_load", m.GetSplitsLoad()}, {"splits_manual", m.GetSplitsHand()},
	}
}
