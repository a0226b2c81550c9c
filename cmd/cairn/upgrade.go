package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// newUpgrade returns the commands for upgrades.
func newUpgrade(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "upgrade",
		Short: "Change the version of Cairn on all nodes",
		Long: `Change the version of Cairn in two steps. First all nodes get the new binary, from cairn upgrade start
or from your own tools. The new binary writes only what the old one can read, so you can go back. Then cairn
upgrade finalize switches the new version's features on, which cannot be undone.`,
	}
	c.AddCommand(newUpgradeStatus(e), newUpgradeStart(e), newUpgradeFinalize(e))
	return c
}

// upgradeView is the output of upgrade status. Scripts rely on its JSON: fields may only be added.
type upgradeView struct {
	ClusterVersion string        `json:"cluster_version"`
	CanFinalize    string        `json:"can_finalize"` // the version that can be finalized now, if any
	Operation      uint64        `json:"operation,omitempty"`
	Nodes          []versionView `json:"nodes"`
}

type versionView struct {
	ID        uint64   `json:"id"`
	Name      string   `json:"name"`
	Version   string   `json:"version"`
	Reachable bool     `json:"reachable"`
	Binaries  []string `json:"binaries"` // the versions that are installed on the node
}

func newUpgradeStatus(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:     "status",
		Short:   "Show the version of each node, and of the cluster",
		Example: "  cairn upgrade status",
		Args:    cobra.NoArgs,
	}
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		cluster, err := cl.GetClusterVersion(ctx, &clusterpb.GetClusterVersionRequest{})
		if err != nil {
			return err
		}
		nodes, err := fetchMembers(ctx, cl)
		if err != nil {
			return err
		}
		v := upgradeView{ClusterVersion: cluster.Version}
		rows := [][]string{{"NODE", "RUNS", "INSTALLED", "REACHABLE"}}
		for _, n := range nodes {
			node := versionView{
				n.Node.NodeId, out.nodes.Name(n.Node.NodeId), n.Node.Version, n.Reachable,
				append([]string{}, n.Report.GetBinaries()...),
			}
			v.Nodes = append(v.Nodes, node)
			rows = append(rows, []string{
				node.Name, node.Version, orDash(strings.Join(node.Binaries, ", ")), yesNo(n.Reachable),
			})
		}
		next := "going back is possible; not ready to finalize: "
		switch final, err := cl.FinalizeUpgrade(ctx, &clusterpb.FinalizeUpgradeRequest{DryRun: true}); {
		case status.Code(err) == codes.Unavailable:
			next = "without a quorum, it is unknown whether an upgrade can be finalized"
		case err != nil:
			next += out.nodes.WithNames(status.Convert(err).Message())
		case final.Version == cluster.Version:
			next = "all nodes run it" + mixedPatchesHint(v.Nodes)
		default:
			v.CanFinalize = final.Version
			next = fmt.Sprintf("all nodes run %s; going back is possible until cairn upgrade finalize", final.Version)
		}
		op, err := activeRollout(ctx, cl, func(r *metapb.Rollout) bool { return r.Binary != "" })
		if op != nil {
			v.Operation, next = op.OpId, out.rolloutLine(op)
		}
		if err != nil {
			return err
		}
		if err := out.Rows(v, rows); err != nil || out.JSON {
			return err
		}
		return out.Value(v, "cluster version %s; %s\n", cluster.Version, next)
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

// mixedPatchesHint returns a remark if the nodes run different patch releases, for example because a machine
// was replaced from an old image.
func mixedPatchesHint(nodes []versionView) string {
	for _, n := range nodes {
		if n.Version != nodes[0].Version {
			return ", but in different releases: choose one with cairn upgrade start VERSION"
		}
	}
	return ""
}

func newUpgradeStart(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "start VERSION",
		Short: "Restart all nodes with another binary",
		Long: `Restart all nodes with another binary, one at a time. Each node must run with cairn start --binaries
DIR, and have the binary as DIR/VERSION/cairn. If the binary does not come up, the node starts the former one
again. To go back before the upgrade is finalized, give the former version.

` + rolloutHelp,
		Example: `  cairn upgrade start 1.3.0 --dry-run
  cairn upgrade start 1.3.0 --wait && cairn upgrade finalize`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, func(ctx context.Context, cl clusterpb.ClusterClient) (versions []string, err error) {
		nodes, err := fetchMembers(ctx, cl)
		for _, n := range nodes {
			versions = append(versions, n.Report.GetBinaries()...)
		}
		slices.Sort(versions)
		return slices.Compact(versions), err
	})
	f := addRolloutFlags(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		binary := strings.TrimPrefix(args[0], "v")
		upgrade := &metapb.Rollout{Kind: metapb.RolloutKind_ROLLOUT_KIND_UPGRADE, Binary: binary}
		err := f.start(ctx, e, cl, upgrade, out)
		if err != nil || !*f.dryRun {
			return err
		}
		// A real rollout checks in its first step that all nodes have the binary. For a dry run, check it here.
		nodes, err := fetchMembers(ctx, cl)
		for _, n := range nodes {
			if n.Reachable && n.Node.Version != binary && !slices.Contains(n.Report.GetBinaries(), binary) {
				return fmt.Errorf(
					"n%d has no binary %s: install it as DIR/%[2]s/cairn, and run the node with --binaries DIR",
					n.Node.NodeId, binary)
			}
		}
		return err
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

func newUpgradeFinalize(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "finalize",
		Short: "Switch on the features of the version that all nodes run",
		Long: `Raise the cluster version to the one that all nodes run. This cannot be undone: older binaries can
then neither join nor open their stores. For a node that is down, the version that it last ran counts. The policy
finalize_after does the same automatically.`,
		Example: "  cairn upgrade finalize --dry-run\n  cairn upgrade finalize",
		Args:    cobra.NoArgs,
	}
	dry := dryRunFlag(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		resp, err := cl.FinalizeUpgrade(ctx, &clusterpb.FinalizeUpgradeRequest{DryRun: *dry})
		if err != nil {
			return err
		}
		view := map[string]any{"previous": resp.Previous, "cluster_version": resp.Version, "dry_run": *dry}
		switch {
		case resp.Previous == resp.Version:
			return out.Value(view, "cluster version %s is already finalized\n", resp.Version)
		case *dry:
			return out.Value(view, "would raise the cluster version from %s to %s\n", resp.Previous, resp.Version)
		}
		return out.Value(view, "cluster version %s finalized; %s can no longer run\n", resp.Version, resp.Previous)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}
