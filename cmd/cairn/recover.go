package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/recovery"
	"github.com/cairndb/cairn/node/maintenance"
	"github.com/cairndb/cairn/node/membership"
)

// newRecover returns the commands that restore the quorum of ranges after most of their replicas were permanently lost.
func newRecover(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "recover",
		Short: "Recover ranges that permanently lost their quorum, from the surviving replicas",
		Long: `Recover ranges that permanently lost their quorum, from the surviving replicas. Writes that only the
lost nodes had are lost.

If a lost node can still start with its store, start it instead: then nothing is lost.

  1. cairn recover plan   compares the surviving replicas, shows which writes may be lost, and writes a plan. It
                          changes nothing.
  2. cairn recover apply  applies the plan to the store of a stopped node. Run it on each surviving node.
  3. cairn node rm        removes each lost node. Until then, its disk still has the rights of a member.`,
	}
	c.AddCommand(newRecoverPlan(e), newRecoverApply(e))
	return c
}

// surveyTimeout is how long a node may take to list its replicas. To do so, it reads every descriptor in the store.
const surveyTimeout = time.Minute

func newRecoverPlan(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "plan FILE",
		Short: "Plan a recovery, and write the plan to a file",
		Long: `Plan a recovery, and write the plan to FILE. This does not change the cluster.

The plan needs data from every node that is not lost. The command queries the node at --host and all nodes known to
it. If a node is stopped and its store is on this machine, give that store with --store. In that case, --host is
optional. In a secure cluster, run the command on the machine of a running survivor, with its store as --host: that
needs no certificate.

For each range without a quorum, the plan names the node from whose replica it is rebuilt (RECOVER ON), and the time
of the last write in that replica. Later writes may be lost.

For a shard, the plan lists all surviving copies, and chooses the most advanced one. Only a running node can report the
position of its copy, so keep the survivors and their databases running.

If no survivor has seen the end of a restore or an upgrade, the plan is written only with --in-doubt. The action finish
continues with the new data, in each shard for which a survivor has all of it. The action undo deletes the new data, and
returns to the former data.

The plan is refused if a lost node answers this command or a survivor. A node behind a broken link cannot answer, so
make sure yourself that the lost nodes are down, and that they stay down. Otherwise there will be two leaders. A plan
that promotes an observer, as in a failover to a second site, is written only with --yes-they-are-down.`,
		Example: `  cairn recover plan plan.json --lost n2,n3 --host /var/lib/cairn    # the node is running
  cairn recover plan plan.json --lost n2,n3 --store /var/lib/cairn   # the node is stopped`,
		Args: cobra.ExactArgs(1),
	}
	host := cli.AddHostFlags(c, e)
	stores := c.Flags().StringArray("store", nil, "read the store of a stopped node in `DIR`; can be repeated")
	lost := c.Flags().StringSlice("lost", nil, "`NODES` whose stores are permanently lost, such as n2,n3 (required)")
	_ = c.MarkFlagRequired("lost") // the flag was just defined
	cli.CompleteFlag(c, "lost", cli.Completer(e, listNodes))
	down := c.Flags().StringSlice("yes-they-are-down", nil,
		"repeat the lost `NODES` to confirm that they are turned off, or cut off from all clients")
	cli.CompleteFlag(c, "yes-they-are-down", cli.Completer(e, listNodes))
	inDoubt := c.Flags().String("in-doubt", "",
		"the `ACTION` for a restore or an upgrade whose end no survivor has seen: finish or undo")
	cli.CompleteValues(c, "in-doubt", string(doubtFinish), string(doubtUndo))
	dry := dryRunFlag(c)
	output := addOutputFlag(c)
	c.RunE = func(c *cobra.Command, args []string) error {
		choice := doubtChoice(*inDoubt)
		out, err := output.printer(e)
		if err := cmp.Or(err, choice.validate()); err != nil {
			return err
		}
		s := &surveyor{failed: map[uint64]error{}}
		for _, dir := range *stores {
			survey, err := maintenance.SurveyStopped(c.Context(), dir, slog.New(slog.DiscardHandler))
			if err != nil {
				return err
			}
			s.surveys = append(s.surveys, survey)
		}
		if len(*stores) == 0 || c.Flags().Changed("host") {
			if err := s.survey(c.Context(), host, noRelay); err != nil {
				return host.Explain("recover plan", err)
			}
			s.relayed = host.IsStore()
		}
		out.nodes = s.names()
		s.lost, err = out.nodes.ParseAll(*lost)
		if err != nil {
			return err
		}
		s.surveyKnown(c.Context(), host)
		if running := s.probeLost(c.Context(), host); len(running) > 0 {
			return fmt.Errorf("recover plan: declared lost, but still running: %s: a recovery now would allow two "+
				"leaders; repair the network, or stop these nodes and their databases", out.nodes.List(running))
		}
		choice.applyTo(s.surveys)
		plan, err := s.plan()
		if err != nil {
			return fmt.Errorf("recover plan: %w", err)
		}
		if err := out.plan(plan); err != nil || *dry || len(plan.Steps) == 0 {
			return err
		}
		if err := cmp.Or(checkConfirmed(plan, *down, out.nodes), choice.check(plan)); err != nil {
			return err
		}
		return writePlan(e.Err, args[0], plan, out.nodes)
	}
	return c
}

// surveyor collects a survey from each surviving node. A survey lists the replicas in the node's store, and the other
// nodes that it knows.
type surveyor struct {
	lost    []uint64
	surveys []*clusterpb.Survey
	failed  map[uint64]error // why a node could not be surveyed
	relayed bool             // the node at --host forwards the requests to the other nodes
}

// noRelay is the address that asks a node for its own survey.
const noRelay = ""

// survey adds the survey of the node at host. Unless address is noRelay, that node instead relays the survey of the
// node at address.
func (s *surveyor) survey(ctx context.Context, host *cli.Host, address string) error {
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	conn, err := host.Dial()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	stream, err := clusterpb.NewRecoveryClient(conn).Survey(ctx, &clusterpb.SurveyRequest{Address: address})
	result := &clusterpb.Survey{}
	for err == nil {
		var resp *clusterpb.SurveyResponse
		if resp, err = stream.Recv(); err == nil {
			proto.Merge(result, resp.Part)
		}
	}
	if !errors.Is(err, io.EOF) {
		return cli.StreamError(stream, err)
	}
	if !s.hasSurveyed(result.NodeId) {
		s.surveys = append(s.surveys, result)
	}
	return nil
}

// names returns the names of all nodes that appear in the surveys.
func (s *surveyor) names() *cli.Directory {
	var records []*metapb.NodeRecord
	for _, survey := range s.surveys {
		records = append(records, survey.Nodes...)
	}
	return cli.DirectoryOf(records)
}

func (s *surveyor) hasSurveyed(node uint64) bool {
	return slices.ContainsFunc(s.surveys, func(x *clusterpb.Survey) bool { return x.NodeId == node })
}

// surveyKnown surveys every node that a survey mentions, until it finds no new nodes.
func (s *surveyor) surveyKnown(ctx context.Context, host *cli.Host) {
	for i := 0; i < len(s.surveys); i++ {
		for _, n := range s.surveys[i].Nodes {
			if _, tried := s.failed[n.NodeId]; tried || liveness.IsFinal(n.State) ||
				s.hasSurveyed(n.NodeId) || slices.Contains(s.lost, n.NodeId) {
				continue
			}
			if err := s.surveyOther(ctx, host, n.Address); err != nil {
				cause := status.Convert(membership.ExplainUnreachable(ctx, n.Address, err)).Message()
				s.failed[n.NodeId] = fmt.Errorf("n%d at %s: %s", n.NodeId, n.Address, cause)
			}
		}
	}
}

// surveyOther adds the survey of a node other than the one at --host.
func (s *surveyor) surveyOther(ctx context.Context, host *cli.Host, address string) error {
	if s.relayed {
		return s.survey(ctx, host, address)
	}
	other := host.WithAddress(address)
	err := s.survey(ctx, other, noRelay)
	if err != nil {
		if problem := other.HandshakeProblem(); problem != "" {
			return fmt.Errorf("the node is running, so it is not lost, but it %s", problem)
		}
	}
	return err
}

func (s *surveyor) plan() (*clusterpb.Plan, error) {
	lost := make([]base.NodeID, len(s.lost))
	for i, id := range s.lost {
		lost[i] = base.NodeID(id)
	}
	plan, err := recovery.Plan(s.surveys, lost)
	var missing *recovery.Unsurveyed
	if errors.As(err, &missing) {
		problems := []error{
			fmt.Errorf(
				"%w: start these nodes, give their stores with --store, "+
					"or add them to --lost if their stores are permanently lost",
				err),
		}
		for _, n := range missing.Nodes {
			if cause := s.failed[uint64(n)]; cause != nil {
				problems = append(problems, cause)
			}
		}
		return nil, errors.Join(problems...)
	}
	if err != nil {
		return nil, err
	}
	plan.CreatedUnixMicros = time.Now().UnixMicro()
	return plan, nil
}

func (p printer) plan(plan *clusterpb.Plan) error {
	views := []stepView{}
	rows := [][]string{{"RANGE", "KEYSPACE", "START", "END", "RECOVER ON", "SURVIVORS", "INDEX", "LAST WRITE"}}
	var candidates [][]string
	for _, s := range plan.Steps {
		d := s.Descriptor_
		v := stepView{
			Range:     d.RangeId,
			Keyspace:  s.Keyspace,
			Start:     keyString(d.Start),
			End:       keyString(d.End),
			Node:      s.NodeId,
			Survivors: s.Survivors,
			Index:     s.Source.GetLastIndex(),
			LastWrite: timeString(s.Source.GetLastWriteUnixMicros()),
		}
		if d.Shard != nil { // the log of its range has none of its writes
			v.Candidates, v.Loss, v.LastWrite = toSurvivorViews(s), describeLoss(s), ""
			v.InDoubt = string(doubtChoiceOf(s))
			candidates = append(candidates, p.candidateRows(cli.RangeName(d), &v)...)
		}
		views = append(views, v)
		write := cmp.Or(v.LastWrite, "unknown")
		if s.Source == nil {
			write = "ALL DATA LOST: the range restarts empty"
		} else if from := s.Source.Descriptor_.RangeId; from != d.RangeId {
			write += fmt.Sprintf(" (from r%d, before its split)", from)
		}
		if s.Ancestor != nil {
			write = v.Loss
		}
		if d.Shard != nil {
			v.Start, v.End = "", ""
		}
		rows = append(rows, []string{cli.RangeName(d), v.Keyspace, orDash(v.Start), orDash(v.End), p.nodes.Name(v.Node),
			fmt.Sprint(v.Survivors), fmt.Sprint(v.Index), write})
	}
	if len(views) == 0 && !p.JSON {
		_, err := fmt.Fprintln(p.Writer, "nothing to recover: every range has a quorum")
		return err
	}
	if len(candidates) > 0 {
		rows = slices.Concat(rows, [][]string{nil, candidateTitles}, candidates)
	}
	return p.Rows(views, rows)
}

// planNodes returns the nodes whose stores a plan changes.
func planNodes(plan *clusterpb.Plan) (nodes []uint64) {
	for _, s := range plan.Steps {
		if !slices.Contains(nodes, s.NodeId) {
			nodes = append(nodes, s.NodeId)
		}
	}
	slices.Sort(nodes)
	return nodes
}

func writePlan(notices io.Writer, path string, plan *clusterpb.Plan, names *cli.Directory) error {
	raw, err := protojson.MarshalOptions{Multiline: true}.Marshal(plan)
	if err != nil {
		return err
	}
	part := path + ".part"
	f, err := createPart(part)
	if err != nil {
		return err
	}
	_, err = f.Write(append(raw, '\n'))
	if err := errors.Join(err, f.Close()); err != nil {
		return err
	}
	if err := maintenance.PlaceSnapshot(part, path); err != nil {
		return err
	}
	var b strings.Builder
	fmt.Fprintf(&b, "\nWrites after LAST WRITE may be lost. To apply the plan, do this on each of %s:\n",
		names.List(planNodes(plan)))
	fmt.Fprintf(&b, "  1. stop the node\n  2. cairn recover apply %s --store DIR\n  3. start the node\n", path)
	b.WriteString(
		"If none refuses the plan, do the same on any other survivor, so that it refuses the lost nodes too.\n")
	emptiesIndex := func(s *clusterpb.Step) bool {
		return s.Source == nil && s.Descriptor_.KeyspaceId == uint64(base.KeyspaceMeta)
	}
	if slices.ContainsFunc(plan.Steps, emptiesIndex) {
		b.WriteString(
			"Then restart all other nodes: " +
				"the index restarts empty, and nodes add their ranges to it when they start.\n")
	}
	_, err = io.WriteString(notices, b.String())
	return err
}

func newRecoverApply(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "apply FILE",
		Short: "Apply a recovery plan to the store of a stopped node",
		Long: `Apply a recovery plan to the store of a stopped node. The replicas that the plan names on this node
become the only voters of their ranges. Start the node afterwards. All other replicas of these ranges are
replaced, including those of lost nodes that return.

If the command is interrupted, run it again.`,
		Example: `  cairn recover apply plan.json --store /var/lib/cairn --dry-run
  cairn recover apply plan.json --store /var/lib/cairn`,
		Args: cobra.ExactArgs(1),
	}
	dir := c.Flags().String("store", "", "`DIR` of the stopped node's store (required)")
	_ = c.MarkFlagRequired("store") // the flag was just defined
	dry := dryRunFlag(c)
	output := addOutputFlag(c)
	c.RunE = func(_ *cobra.Command, args []string) error {
		out, err := output.printer(e)
		if err != nil {
			return err
		}
		raw, err := os.ReadFile(args[0])
		if err != nil {
			return err
		}
		plan := &clusterpb.Plan{}
		if err := protojson.Unmarshal(raw, plan); err != nil {
			return fmt.Errorf("%s is not a recovery plan: %w", args[0], err)
		}
		done, err := maintenance.ApplyRecovery(*dir, plan, *dry, slog.New(slog.DiscardHandler))
		if err != nil {
			return fmt.Errorf("recover apply: %w", err)
		}
		verb := "recovered"
		if *dry {
			verb = "would recover"
		}
		view := map[string]any{
			"node":      uint64(done.Node),
			"recovered": done.Done,
			"before":    done.Already,
			"dry_run":   *dry,
		}
		return out.Value(view, "%s: %s %s, %d already recovered\n",
			done.Node, verb, cli.Plural(done.Done, "range", "ranges"), done.Already)
	}
	return c
}
