package main

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/recovery"
	"github.com/cairndb/cairn/meta/shards/selfelecting"
)

// keptSurveyTimeout leaves most of the command's time to the recovery itself.
const keptSurveyTimeout = 4 * time.Second

// shardRecoveryView is the output of cairn shard recover. Scripts rely on its JSON: fields may only be added.
type shardRecoveryView struct {
	Shard      string         `json:"shard"`
	Paused     bool           `json:"paused"`
	AcceptLoss bool           `json:"accept_loss"`
	Node       uint64         `json:"node"` // with the best copy; 0: no node has reported one
	Candidates []survivorView `json:"candidates"`
	Loss       string         `json:"loss"`
	Silent     []uint64       `json:"silent,omitempty"` // the nodes whose copies have not answered
	keptSurvey
}

// keptSurvey is the part of shardRecoveryView about kept data.
type keptSurvey struct {
	Kept     []keptView `json:"kept,omitempty"`     // data that was set aside, and may have keys of the shard
	Unlisted string     `json:"unlisted,omitempty"` // why Kept may be incomplete
}

func newShardRecover(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "recover SHARD",
		Short: "Let a shard continue after most of its copies have lost their data",
		Long: `Let a shard continue after most of its copies have lost their data. The most advanced complete copy
that answers becomes the leader, even if it is an observer or a learner. It may lack acknowledged writes, so first
start every node and database that still has the data. --dry-run shows what each copy holds now, and what may be lost.

The other copies set their data aside, also if they return later, and copy the new leader. They need disk space for
both. cairn shard kept ls shows what was kept.

In a group with witnesses, use this command when all copies that were in sync are lost. In an asynchronous group, use it
when the leader is lost, and all other copies lag by more than the policy max_loss.

If the Cairn nodes of most copies are lost too, use cairn recover.`,
		Example: `  cairn shard recover orders/112 --dry-run
  cairn shard recover orders/112 --accept-data-loss`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listShards)
	accepted := c.Flags().Bool("accept-data-loss", false, "confirm that acknowledged writes may be lost")
	dry := dryRunFlag(c)
	c.PreRunE = func(*cobra.Command, []string) error {
		if !*accepted && !*dry {
			return cli.UsageErrorf("this may lose acknowledged writes: " +
				"see which with --dry-run, and confirm with --accept-data-loss")
		}
		return nil
	}
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		group, n, err := findShard(ctx, cl, args[0])
		if err != nil {
			return err
		}
		listed, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: group, First: n, Limit: 1})
		if err != nil {
			return err
		}
		st, name := listed.Shards[0], cli.ShardName(group, n)
		switch {
		case st.Descriptor_ == nil:
			return fmt.Errorf("no node reports a copy of %s: see cairn shard show %[1]s", name)
		case *dry && slices.ContainsFunc(st.Copies, (*clusterpb.CopyStatus).GetServes):
			return fmt.Errorf("%s has a leader, so it needs no recovery", name)
		case *dry:
			if err := checkRecovery(st); err != nil {
				return err
			}
			return out.shardRecovery(st, surveyKept(ctx, cl, st.Descriptor_, out), "")
		}
		kept := surveyKept(ctx, cl, st.Descriptor_, out)
		resp, err := cl.ChangeShard(ctx, &clusterpb.ChangeShardRequest{Group: group, Shard: n, AcceptLoss: new(true)})
		if err != nil {
			return err
		}
		st.Descriptor_.Shard = resp.Descriptor_.GetShard()
		return out.shardRecovery(st, kept, name+" is allowed to continue with its remaining copies")
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

// surveyKept asks all nodes what they have set aside of a shard. It does not fail, because the shard is down, and its
// recovery does not depend on the answer.
func surveyKept(ctx context.Context, cl clusterpb.ClusterClient, d *metapb.RangeDescriptor, out printer) keptSurvey {
	ctx, cancel := context.WithTimeout(ctx, keptSurveyTimeout)
	defer cancel()
	resp, err := cl.ListKept(ctx, &clusterpb.ListKeptRequest{Group: d.Shard.GetGroup()})
	if err != nil {
		return keptSurvey{Unlisted: err.Error()}
	}
	var survey keptSurvey
	for _, k := range resp.Kept {
		if mayHaveUnusedKeys(k, d) {
			survey.Kept = append(survey.Kept, toKeptView(k))
		}
	}
	var silent []string
	for _, node := range slices.Sorted(maps.Keys(resp.Unlisted)) {
		if desc.ReplicaOn(d, base.NodeID(node)) == nil { // silentNodes reports the members
			silent = append(silent, out.nodes.Name(node))
		}
	}
	if len(silent) > 0 {
		survey.Unlisted = "no list from " + strings.Join(silent, ", ")
	}
	return survey
}

// checkRecovery returns the refusal that the cluster would give to a recovery of a self-electing shard.
func checkRecovery(st *clusterpb.ShardStatus) (err error) {
	if desc.ModeOf(st.Descriptor_) == desc.ModeSelfElecting {
		_, err = selfelecting.CheckRecovery(st)
	}
	return err
}

// shardRecovery prints the copies of a shard as cairn recover plan does, and then the result, if there is one.
func (p printer) shardRecovery(st *clusterpb.ShardStatus, kept keptSurvey, result string) error {
	d, step := st.Descriptor_, recovery.Forecast(st)
	v := shardRecoveryView{
		Shard:      desc.ShardName(d),
		Paused:     d.Shard.GetPaused(),
		AcceptLoss: d.Shard.GetAcceptLoss(),
		Node:       step.NodeId,
		Candidates: toSurvivorViews(step),
		Loss:       describeLoss(step),
		Silent:     silentNodes(st),
		keptSurvey: kept,
	}
	if !step.Source.GetCopy().GetWhole() && d.Shard.GetOrigin() != nil {
		v.Node, v.Loss = 0, "unknown: no copy is complete, but a node may have data of an earlier shard"
	}
	rows := [][]string{candidateTitles}
	rows = append(rows, p.candidateRows(v.Shard, &stepView{Node: v.Node, Candidates: v.Candidates, Loss: v.Loss})...)
	if err := p.Rows(v, rows); err != nil || p.JSON {
		return err
	}
	if v.Node == 0 {
		fmt.Fprintf(p.Writer, "\nloss: %s\n", v.Loss)
	}
	for _, node := range v.Silent {
		fmt.Fprintf(p.Writer, "\nwarning: the copy on %s has not answered, and may have later writes\n",
			p.nodes.Name(node))
	}
	for _, k := range v.Kept {
		fmt.Fprintf(p.Writer, "\nwarning: %s has set aside %s of %s in %s, which is no candidate, "+
			"but may have later writes\n", p.nodes.Name(k.Node), base.FormatBytes(k.Bytes), k.Shard, k.Location)
	}
	if v.Unlisted != "" {
		fmt.Fprintf(p.Writer, "\nwarning: other nodes may have set aside data of the shard (%s)\n", v.Unlisted)
	}
	if result != "" {
		fmt.Fprintf(p.Writer, "\n%s\n", result)
	}
	return nil
}

// mayHaveUnusedKeys reports whether kept data may have keys of a shard that its recovery ignores. The ancestors of a
// partitioned shard have lower numbers, and only the members of the shard salvage their data.
func mayHaveUnusedKeys(k *clusterpb.Kept, d *metapb.RangeDescriptor) bool {
	kept, own := k.Data.GetShard(), desc.ShardNumber(d)
	return kept == own || desc.Partitioned(d) && kept < own && desc.ReplicaOn(d, base.NodeID(k.NodeId)) == nil
}

// silentNodes returns the nodes that should have data of a shard, but have not reported it.
func silentNodes(st *clusterpb.ShardStatus) (nodes []uint64) {
	for _, r := range st.Descriptor_.Replicas {
		isOnNode := func(c *clusterpb.CopyStatus) bool { return c.NodeId == r.NodeId }
		if !slices.ContainsFunc(st.Copies, isOnNode) && r.Kind != desc.Witness {
			nodes = append(nodes, r.NodeId)
		}
	}
	return nodes
}
