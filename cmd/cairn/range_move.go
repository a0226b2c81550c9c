package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/shardstatus"
	"github.com/cairndb/cairn/meta/desc"
)

// subject selects whether the commands move, transfer and why act on a range or on a shard. The commands are written
// for ranges, and adapt rewrites their help and arguments for shards.
type subject bool

const rangeSubject, shardSubject subject = false, true

// adapt sets the help and the arguments of a command, and returns the function that resolves its range. A range command
// without arguments gets --range.
func (s subject) adapt(
	c *cobra.Command, e cli.Env,
) func(context.Context, clusterpb.ClusterClient, []string) (uint64, error) {
	resolve, flag := resolveRange, new(string)
	switch {
	case s == shardSubject:
		words := strings.NewReplacer(
			"--range r104", "orders/112",
			"r104", "orders/112",
			"range", "shard",
			"keyspace", "group",
			"replicas", "copies",
			"replica", "copy",
			"n1", "db1", "n2", "db2", "n4", "db4",
			"Requests are not interrupted.",
			"Requests pause while the leader changes, and a database may end its sessions.",
		)
		c.Use = c.Name() + " SHARD"
		c.Short, c.Long, c.Example = words.Replace(c.Short), words.Replace(c.Long), words.Replace(c.Example)
		c.Args, resolve = cobra.ExactArgs(1), resolveShard
		cli.CompleteArgs(c, e, listShards)
	case c.Use == c.Name(): // the command takes no arguments
		c.Flags().StringVar(flag, "range", "", "`ID` of the range, such as r104 (required)")
		_ = c.MarkFlagRequired("range") // the flag was just defined
		cli.CompleteFlag(c, "range", cli.Completer(e, listRanges))
	default:
		cli.CompleteArgs(c, e, listRanges)
	}
	return func(ctx context.Context, cl clusterpb.ClusterClient, args []string) (uint64, error) {
		if len(args) > 0 {
			return resolve(ctx, cl, args[0])
		}
		return resolve(ctx, cl, *flag)
	}
}

func newMove(e cli.Env, s subject) *cobra.Command {
	c := &cobra.Command{
		Use:   "move",
		Short: "Move a range to other nodes",
		Long: `Move the replicas of a range to exactly the given nodes. Requests are not interrupted, and the range
keeps its quorum at every step. The operation waits while the new placement would violate more of the
keyspace's constraints than the current one.

Name the nodes of all voters, including witnesses, but not those of observers. Voters that stay keep their role,
and the new nodes take over the roles of those that leave.

A move does not pin the range: the cluster may move it again later. To keep a keyspace on certain nodes, set
constraints (cairn policy set).`,
		Example: `  cairn range move --range r104 --to n1,n2,n4 --dry-run
  cairn range move --range r104 --to n1,n2,n4 --leader n4 --wait`,
		Args: cobra.NoArgs,
	}
	resolve := s.adapt(c, e)
	to := c.Flags().StringSlice("to", nil, "target `NODES`, such as n1,n2,n4 (required)")
	w := addWaitFlags(c)
	w.guard = addWeakeningGuard(c, e)
	leader := c.Flags().String("leader", "", "the target `NODE` that becomes the leader (default: any)")
	requireNodes(c, e, "to")
	cli.CompleteFlag(c, "leader", cli.Completer(e, listNodes))
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		op := &metapb.Operation{Kind: metapb.OperationKind_OPERATION_KIND_RELOCATE}
		var rangeErr, nodesErr, leaderErr error
		op.RangeId, rangeErr = resolve(ctx, cl, args)
		op.Voters, nodesErr = out.nodes.ParseAll(*to)
		if *leader != "" {
			op.Leader, leaderErr = out.nodes.Parse(*leader)
		}
		if err := cli.JoinUsageErrors(rangeErr, nodesErr, leaderErr); err != nil {
			return err
		}
		if err := w.start(ctx, e, cl, op, out); err != nil || s == rangeSubject || *w.dryRun {
			return err
		}
		return checkMovedShard(ctx, cl, args[0])
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

// checkMovedShard returns an error if a shard has ended since a move has looked it up. An operation names a range,
// which passes to the left half in a split. No split starts while the operation is active, but an earlier one may
// commit.
func checkMovedShard(ctx context.Context, cl clusterpb.ClusterClient, name string) error {
	ctx, cancel := context.WithTimeout(ctx, cli.StatusTimeout)
	defer cancel()
	_, err := resolveShard(ctx, cl, name)
	_, hasSeveralShards := errors.AsType[*cli.UsageError](err) // name is that of a group, which had one shard
	if status.Code(err) != codes.NotFound && !hasSeveralShards {
		return nil // any other error says nothing about the move
	}
	return fmt.Errorf("%s has split or merged during the command, so the move may apply to other keys than intended: "+
		"check cairn shard ls, and move the new shards", name)
}

func newTransfer(e cli.Env, s subject) *cobra.Command {
	c := &cobra.Command{
		Use:   "transfer",
		Short: "Transfer the leadership of a range",
		Long: `Transfer the leadership of a range to its voter on another node, and wait until that voter leads.
Requests are not interrupted. The cluster may transfer it again later, to balance leaders or because of a leader
preference (cairn policy).`,
		Example: `  cairn range transfer --range r104 --to n2
  cairn range transfer --range r104 --to n2 --dry-run`,
		Args: cobra.NoArgs,
	}
	resolve := s.adapt(c, e)
	to := c.Flags().String("to", "", "`NODE` of the new leader (required)")
	dry := dryRunFlag(c)
	cli.CompleteFlag(c, "to", cli.Completer(e, listNodes))
	force, timeout, at := false, cli.ChangeTimeout, &atFlag{}
	if s == rangeSubject {
		_ = c.MarkFlagRequired("to") // the flag was just defined
	} else {
		c.Flags().Lookup("to").Usage = "`NODE` of the new leader (default: any copy that can take over)"
		timeout, at = base.ShardTransferTimeout, addAtFlag(c)
		c.Flags().BoolVar(&force, "force", false,
			"transfer the leadership even if a copy lags or reports an obstacle to a failover")
	}
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		r, rangeErr := resolve(ctx, cl, args)
		if rangeErr == nil && s == shardSubject && *to == "" {
			successor, err := chooseSuccessor(ctx, cl, args[0], force, out.nodes)
			if err != nil {
				return err
			}
			*to = successor
		}
		n, nodeErr := out.nodes.Parse(*to)
		if err := cli.JoinUsageErrors(rangeErr, nodeErr); err != nil {
			return err
		}
		req := &clusterpb.TransferRangeRequest{RangeId: r, ToNode: n, DryRun: *dry || !at.IsZero(), Force: force}
		var resp *clusterpb.TransferRangeResponse
		var err error
		if s == shardSubject && !req.DryRun {
			resp, err = newShardWait(e, cl, out).transfer(ctx, args[0], req)
		} else {
			resp, err = cl.TransferRange(ctx, req)
		}
		if err != nil {
			return err
		}
		if !at.IsZero() {
			transfer := &metapb.ScheduledTransfer{RangeId: r, ToNode: req.ToNode, Force: force}
			task := &metapb.Scheduled{Task: &metapb.Scheduled_Transfer{Transfer: transfer}}
			return at.schedule(ctx, e, cl, task, *dry, out)
		}
		verb := "transferred"
		if *dry {
			verb = "would transfer"
		}
		view := map[string]any{"range": r, "from": resp.FromNode, "to": resp.ToNode, "dry_run": *dry}
		if resp.FromNode == resp.ToNode {
			return out.Value(view, "%s already leads %s\n", out.nodes.Name(n), out.rangeLabel(r))
		}
		return out.Value(view, "%s the leadership of %s from %s to %s\n",
			verb, out.rangeLabel(r), out.nodes.Name(resp.FromNode), out.nodes.Name(n))
	}
	runWithClient(c, e, timeout, action)
	return c
}

func newWhy(e cli.Env, s subject) *cobra.Command {
	c := &cobra.Command{
		Use:   "why ID",
		Short: "Explain the placement of a range",
		Long: `Explain what the scheduler would do with a range now and why, or why it would do nothing. The first
table rates each node as a place for a replica:

  REPLICA       whether the node has a replica of the range
  ELIGIBLE      whether it may have one
  SCORE         lower is better
  FOR, AGAINST  reasons for the score and the eligibility

The second table lists the planner's rules for moving one replica, in the order in which it applies them. Each node
appears next to the first rule that excludes it. If all nodes are excluded, the replica cannot move.`,
		Example: `  cairn range why r104
  cairn range why r104 -o json | jq '.candidates[] | select(.allowed)'`,
		Args: cobra.ExactArgs(1),
	}
	resolve := s.adapt(c, e)
	from := c.Flags().String("from", "",
		"explain moving the replica off `NODE` (default: the replica that the planner would move first)")
	cli.CompleteFlag(c, "from", cli.Completer(e, listNodes))
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		req := new(clusterpb.ExplainRangeRequest)
		var rangeErr, nodeErr error
		req.RangeId, rangeErr = resolve(ctx, cl, args)
		if *from != "" {
			req.FromNode, nodeErr = out.nodes.Parse(*from)
		}
		if err := cli.JoinUsageErrors(rangeErr, nodeErr); err != nil {
			return err
		}
		resp, err := cl.ExplainRange(ctx, req)
		if err != nil {
			return err
		}
		return out.explanation(req.RangeId, resp, shardStatus(ctx, cl, resp.Explanation.GetRange()))
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

// shardStatus asks the copies of a shard. It returns nil if that fails, or if d is not a shard.
func shardStatus(ctx context.Context, cl clusterpb.ClusterClient, d *metapb.RangeDescriptor) *clusterpb.ShardStatus {
	if d.GetShard() == nil {
		return nil
	}
	resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{
		Group: d.Shard.Group, First: desc.ShardNumber(d), Limit: 1,
	})
	if err != nil {
		return nil
	}
	return resp.Shards[0]
}

// requireNodes marks a flag for nodes as required, and sets its completion.
func requireNodes(c *cobra.Command, e cli.Env, flag string) {
	_ = c.MarkFlagRequired(flag) // the flag exists
	cli.CompleteFlag(c, flag, cli.Completer(e, listNodes))
}

// whyView is the output of cairn range why. Scripts rely on its JSON: fields may only be added.
type whyView struct {
	Range      uint64          `json:"range"`
	Generation uint64          `json:"generation"`
	Scheduler  uint64          `json:"scheduler"` // the node that runs the scheduler of the range; 0: none
	Outage     string          `json:"outage"`    // why a shard serves no clients; empty if it serves
	Decision   string          `json:"decision"`  // empty: no change
	Reason     string          `json:"reason"`
	Goal       string          `json:"goal"`
	InProgress string          `json:"under_way"` // the current change, and what it waits for
	Candidates []candidateView `json:"candidates"`
	Advice     []string        `json:"advice"`
	Stuck      bool            `json:"stuck"` // the range needs a change that is blocked, and waiting will not help
	// From is the node whose replica would move, or 0 if the range would get an additional replica.
	From uint64 `json:"from"`
	// Rules lists the rules that a node must pass to get that replica, and the nodes that each rule excludes.
	Rules []ruleView `json:"sieve"`
	splitsView
}

type ruleView struct {
	Name     string   `json:"name"`
	Text     string   `json:"text"`
	Excluded []uint64 `json:"excluded"`
}

type candidateView struct {
	Node     uint64   `json:"node"`
	Holds    bool     `json:"holds"`
	Allowed  bool     `json:"allowed"`
	Score    float64  `json:"score"`
	InFavour []string `json:"in_favour"`
	Against  []string `json:"against"`
}

func toWhyView(id uint64, resp *clusterpb.ExplainRangeResponse, st *clusterpb.ShardStatus) whyView {
	x := resp.Explanation
	v := whyView{
		Range:      id,
		Generation: x.GetRange().GetGeneration(),
		Scheduler:  resp.Scheduler,
		Decision:   x.GetDecision(),
		Reason:     x.GetReason(),
		Goal:       x.GetGoal(),
		InProgress: x.GetUnderWay(),
		Candidates: []candidateView{},
		Advice:     append([]string{}, x.GetAdvice()...),
		Stuck:      x.GetStuck(),
		From:       x.GetFromNode(),
		Rules:      []ruleView{},
		splitsView: toSplitsView(st),
	}
	if st != nil && toShardView(st).Leader == 0 {
		v.Outage = shardstatus.WhyNotReady(st)
	}
	if v.running != "" { // a merge may include a move, so one line describes both
		v.InProgress, v.running = strings.TrimSuffix(v.running+"; "+v.InProgress, "; "), ""
	}
	for _, r := range x.GetSieve() {
		v.Rules = append(v.Rules, ruleView{r.Name, r.Text, append([]uint64{}, r.Excluded...)})
	}
	for _, c := range x.GetCandidates() {
		v.Candidates = append(v.Candidates, candidateView{
			Node:     c.NodeId,
			Holds:    c.Holds,
			Allowed:  c.Allowed,
			Score:    c.Score,
			InFavour: append([]string{}, c.InFavour...),
			Against:  append([]string{}, c.Against...),
		})
	}
	slices.SortStableFunc(v.Candidates, func(a, b candidateView) int {
		return cmp.Or(cmp.Compare(candidateRank(a), candidateRank(b)),
			cmp.Compare(a.Score, b.Score), cmp.Compare(a.Node, b.Node))
	})
	return v
}

// explanation prints the output of cairn range why and cairn shard why. st may be nil.
func (p printer) explanation(id uint64, resp *clusterpb.ExplainRangeResponse, st *clusterpb.ShardStatus) error {
	v := toWhyView(id, resp, st)
	if p.JSON {
		return p.Encode(v)
	}
	decision := cmp.Or(p.nodes.WithNames(v.Decision), "none")
	if v.Goal != "" {
		decision += " (" + v.Goal + ")"
	}
	descriptor := resp.Explanation.GetRange()
	noun := "range"
	if descriptor.GetShard() != nil {
		noun = "shard"
	}
	scheduler := "none"
	if v.Scheduler != 0 {
		scheduler = p.nodes.Name(v.Scheduler)
	}
	nodes := p.replicaList(descriptor)
	head := [][]string{
		{noun, fmt.Sprintf("%s, generation %d, on %s", p.rangeLabel(id), v.Generation, nodes)},
		{"scheduler", scheduler},
		{"decision", decision},
		{"reason", orDash(p.nodes.WithNames(v.Reason))},
		{"in progress", cmp.Or(p.nodes.WithNames(v.InProgress), "none")},
	}
	if v.Span != nil {
		head = append(slices.Insert(head, 1, []string{"span", v.Span.sentence()}), p.splitRows(v.splitsView)...)
	}
	if v.Outage != "" {
		head = slices.Insert(head, 1, []string{"outage", p.nodes.WithNames(v.Outage)})
	}
	if err := p.Rows(nil, head); err != nil {
		return err
	}
	rows := [][]string{{"NODE", "REPLICA", "ELIGIBLE", "SCORE", "FOR", "AGAINST"}}
	for _, c := range v.Candidates {
		rows = append(rows, []string{
			p.nodes.Name(c.Node),
			yesNo(c.Holds),
			yesNo(c.Allowed),
			strconv.FormatFloat(c.Score, 'f', 3, 64),
			orDash(p.nodes.WithNames(strings.Join(c.InFavour, "; "))),
			orDash(p.nodes.WithNames(strings.Join(c.Against, "; "))),
		})
	}
	if len(v.Candidates) > 0 {
		if _, err := io.WriteString(p.Writer, "\n"); err != nil {
			return err
		}
		if err := p.Rows(nil, rows); err != nil {
			return err
		}
	}
	if err := p.placementRules(&v); err != nil {
		return err
	}
	for i, a := range v.Advice {
		blankLine := ""
		if i == 0 {
			blankLine = "\n"
		}
		if _, err := fmt.Fprintf(p.Writer, "%shint: %s\n", blankLine, p.nodes.WithNames(a)); err != nil {
			return err
		}
	}
	return nil
}

// placementRules prints the rules of an explanation. A scheduler of an older version returns none.
func (p printer) placementRules(v *whyView) error {
	if len(v.Rules) == 0 {
		return nil
	}
	head := "A NODE CAN TAKE ANOTHER REPLICA IF IT"
	if v.From != 0 {
		head = "A NODE CAN REPLACE " + p.nodes.Name(v.From) + " IF IT"
	}
	rows := [][]string{nil, {head, "EXCLUDED"}}
	for _, r := range v.Rules {
		rows = append(rows, []string{r.Text, orDash(p.nodes.List(r.Excluded))})
	}
	return p.Rows(nil, rows)
}

// candidateRank returns a sort key. Nodes that have a replica come first, then eligible nodes, then all others.
func candidateRank(c candidateView) int {
	switch {
	case c.Holds:
		return 0
	case c.Allowed:
		return 1
	}
	return 2
}
