package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
)

// newRange returns the commands for ranges.
func newRange(e cli.Env) *cobra.Command {
	c := &cobra.Command{Use: "range", Short: "List, show, split, merge and move ranges"}
	c.AddCommand(newRangeLs(e), newRangeShow(e), newWhy(e, rangeSubject), newRangeSplit(e),
		newRangeMerge(e), newMove(e, rangeSubject), newTransfer(e, rangeSubject))
	return c
}

func newRangeLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls", Aliases: []string{"list"},
		Short: "List the ranges of one keyspace, or of all",
		Long: `List the ranges of one keyspace, or of all, from the cluster's index, which follows changes with a
short delay. For leaders, leases and applied indexes, use cairn status --ranges. The range of the keyspace
root is not in the index.

STATE shows the progress of a merge:
  merging into r100  the range is frozen until the merge completes or is aborted; requests to it wait
  subsuming r101     the range serves the keys of r101, whose replicas are still being removed`,
		Example: `  cairn range ls
  cairn range ls --keyspace shards -o json | jq length`,
		Args: cobra.NoArgs,
	}
	ks := c.Flags().String("keyspace", "", "list only the ranges of the keyspace `NAME`")
	cli.CompleteFlag(c, "keyspace", cli.Completer(e, listAllKeyspaces))
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		resp, err := cl.ListRanges(ctx, &clusterpb.ListRangesRequest{Keyspace: *ks})
		if err != nil {
			return err
		}
		return out.ranges(resp.Ranges)
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

func newRangeShow(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:     "show ID",
		Short:   "Show one range",
		Example: `  cairn range show r104`,
		Args:    cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listRanges)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		id, err := parseOnlyArg(args, func(text string) (uint64, error) { return resolveRange(ctx, cl, text) })
		if err != nil {
			return err
		}
		resp, err := cl.ListRanges(ctx, &clusterpb.ListRangesRequest{})
		if err != nil {
			return err
		}
		for _, r := range resp.Ranges {
			if r.Descriptor_.GetRangeId() == id {
				return out.ranges([]*clusterpb.IndexedRange{r})
			}
		}
		return fmt.Errorf("no range r%d in the index: list all ranges with cairn range ls", id)
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

func newRangeSplit(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "split",
		Short: "Split a range at a key",
		Long: `Split a range of a sharded keyspace at a key, which becomes the start key of the right range.
Requests are not interrupted. Large and busy ranges are split automatically; split a range manually to prepare for a
high load.`,
		Example: `  cairn range split --keyspace shards --key m
  cairn range split --keyspace shards --key m --dry-run`,
		Args: cobra.NoArgs,
	}
	ks, key, dry := addKeyFlags(c, e, "start `KEY` of the right range (required)")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		resp, err := cl.SplitRange(ctx, &clusterpb.SplitRangeRequest{Keyspace: *ks, Key: []byte(*key), DryRun: *dry})
		if err != nil {
			return err
		}
		return out.ranges([]*clusterpb.IndexedRange{
			{Keyspace: *ks, Descriptor_: resp.Left},
			{Keyspace: *ks, Descriptor_: resp.Right},
		})
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

func newRangeMerge(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "merge",
		Short: "Merge a range with its right neighbour",
		Long: `Merge two ranges of a sharded keyspace: the one that contains --key, and its right neighbour. If
necessary, the neighbour's replicas first move to the same nodes. Requests to both ranges then wait for a few round
trips. Small, idle neighbours are merged automatically, except if they were split manually.`,
		Example: `  cairn range merge --keyspace shards --key m
  cairn range merge --keyspace shards --key m --dry-run`,
		Args: cobra.NoArgs,
	}
	ks, key, dry := addKeyFlags(c, e, "any `KEY` in the left range (required)")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		resp, err := cl.MergeRange(ctx, &clusterpb.MergeRangeRequest{Keyspace: *ks, Key: []byte(*key), DryRun: *dry})
		if err != nil {
			return err
		}
		return out.ranges([]*clusterpb.IndexedRange{{Keyspace: *ks, Descriptor_: resp.Merged}})
	}
	runWithClient(c, e, mergeTimeout, action)
	return c
}

// mergeTimeout limits a merge, which may have to move replicas first.
const mergeTimeout = 2 * time.Minute

// addKeyFlags adds the flags of a command that selects a range by keyspace and key.
func addKeyFlags(c *cobra.Command, e cli.Env, aboutKey string) (ks, key *string, dry *bool) {
	ks = c.Flags().String("keyspace", "", "`NAME` of the keyspace (required)")
	key = c.Flags().String("key", "", aboutKey)
	dry = dryRunFlag(c)
	_ = c.MarkFlagRequired("keyspace") // the flag was defined above
	_ = c.MarkFlagRequired("key")
	cli.CompleteFlag(c, "keyspace", cli.Completer(e, listKeyspaces))
	return ks, key, dry
}

// indexedRangeView is the output for a range of the index. Scripts rely on its JSON: fields may only be added.
type indexedRangeView struct {
	ID         uint64 `json:"id"` // 0 for a range that a dry run would create
	Keyspace   string `json:"keyspace"`
	Start      string `json:"start"` // non-printable bytes are escaped as in Go: \x00
	End        string `json:"end"`   // empty: the end of the keyspace
	Generation uint64 `json:"generation"`
	// FrozenFor is the range into which this range is being merged. This range serves no requests meanwhile.
	FrozenFor uint64 `json:"frozen_for,omitempty"`
	// Subsuming is a range that was merged into this range, and whose replicas are not all removed yet.
	Subsuming uint64         `json:"absorbing,omitempty"`
	Replicas  []replicaPlace `json:"replicas"`
}

// state describes the merge that the range takes part in, if any.
func (v *indexedRangeView) state() string {
	switch {
	case v.FrozenFor != 0:
		return fmt.Sprintf("merging into r%d", v.FrozenFor)
	case v.Subsuming != 0:
		return fmt.Sprintf("subsuming r%d", v.Subsuming)
	}
	return "-"
}

type replicaPlace struct {
	Node    uint64 `json:"node"`
	Replica uint64 `json:"replica"`
	roleView
}

func (p printer) ranges(rs []*clusterpb.IndexedRange) error {
	views := []indexedRangeView{}
	rows := [][]string{{"RANGE", "KEYSPACE", "START", "END", "GENERATION", "STATE", "REPLICAS"}}
	for _, r := range rs {
		d := r.Descriptor_
		v := indexedRangeView{
			ID:         d.GetRangeId(),
			Keyspace:   r.Keyspace,
			Start:      keyString(d.GetStart()),
			End:        keyString(d.GetEnd()),
			Generation: d.GetGeneration(),
			FrozenFor:  d.GetFrozen().GetIntoRangeId(),
			Subsuming:  d.GetAbsorbing(),
			Replicas:   []replicaPlace{},
		}
		name := cli.RangeName(r.Descriptor_)
		if base.RangeID(v.ID) == ^base.RangeID(0) { // a dry run returns this ID for the range that it would create
			v.ID, name = 0, "(new)"
		}
		var places []string
		for _, rep := range d.GetReplicas() {
			role := toRoleView(d, rep)
			v.Replicas = append(v.Replicas, replicaPlace{Node: rep.NodeId, Replica: rep.ReplicaId, roleView: role})
			places = append(places, p.nodes.Name(rep.NodeId)+role.suffix())
		}
		views = append(views, v)
		rows = append(rows, []string{
			name, v.Keyspace, orDash(v.Start), orDash(v.End), fmt.Sprint(v.Generation),
			v.state(), strings.Join(places, " "),
		})
	}
	return p.Rows(views, rows)
}
