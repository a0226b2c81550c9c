package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/meta/diagnosis"
)

// eventFlags are the flags that select events.
type eventFlags struct {
	group, shard, node, rangeID string
	kinds                       []string
	since                       time.Duration
}

// eventView is the output for an event. Scripts rely on its JSON: fields may only be added.
type eventView struct {
	Time     string  `json:"time"`
	Node     uint64  `json:"node"`
	NodeName string  `json:"node_name"`
	Kind     string  `json:"kind"`
	Group    string  `json:"group,omitempty"`
	Shard    *uint32 `json:"shard,omitempty"`
	Range    uint64  `json:"range,omitempty"`
	Epoch    uint64  `json:"epoch,omitempty"`
	Peer     uint64  `json:"peer,omitempty"` // the other node, such as the previous leader
	Message  string  `json:"message"`
	Caller   string  `json:"caller,omitempty"`  // set for the audit events "called" and "denied"
	Address  string  `json:"address,omitempty"` // the caller's address

	Related []uint32 `json:"related_shards,omitempty"` // the other sources and results of a split or merge
}

func newEvents(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "events",
		Short: "Show what has happened: failures, moves, operations and the audit trail",
		Long: `Show what has happened in the cluster, with one line for each cause, oldest first by the nodes' clocks.
A line says "at least" if it may lack events, for example those of a node that is down. A problem that stops
clients now, such as a lost quorum, comes last.

--steps adds the single events to each line. --all shows only single events, including those of Cairn's own
ranges and the audit trail; --kind and --range imply it. With -o json, each line is a JSON object.

With --follow, a terminal shows the progress of a line in place. In a pipe, each change prints the line
again, in JSON with the same id. A node keeps at least its latest 20,000 events; a crash may lose the very
last ones.

Kinds: ` + strings.Join(eventKinds(), ", ") + ".",
		Example: `  cairn events --since 10m
  cairn events --follow
  cairn events --shard orders/112 --steps
  cairn events --all --node db3
  cairn events --kind called,denied
  cairn events -o json | jq 'select(.warning).message'`,
		Args: cobra.NoArgs,
	}
	var f eventFlags
	f.register(c)
	c.Flags().DurationVar(&f.since, "since", 0, "show only events of the last `DURATION`")
	limit := c.Flags().Uint32("limit", 100, "show the latest `N` lines; with --all, at most 5000")
	follow := c.Flags().BoolP("follow", "f", false, "keep printing what happens")
	steps := c.Flags().Bool("steps", false, "show the single events below each line")
	all := c.Flags().Bool("all", false, "show every single event, instead of one line for each cause")
	for _, flag := range []string{"all", "kind", "range"} {
		c.MarkFlagsMutuallyExclusive("steps", flag)
	}
	cli.CompleteFlag(c, "group", cli.Completer(e, listShardGroups))
	cli.CompleteFlag(c, "shard", cli.Completer(e, listShards))
	cli.CompleteFlag(c, "node", cli.Completer(e, listNodes))
	cli.CompleteFlag(c, "range", cli.Completer(e, listRanges))
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		filter, err := f.filter(out.nodes, time.Now())
		if err != nil {
			return err
		}
		if *all || len(filter.Kinds) > 0 || filter.RangeId != 0 {
			req := &clusterpb.ListEventsRequest{Filter: filter, Limit: *limit}
			return printFeed(ctx, cl, &eventFeed{client: cl, stderr: e.Err, req: req}, *follow, out)
		}
		stories := &storyFeed{client: cl, stderr: e.Err, filter: filter, limit: int(*limit), withSteps: *steps}
		if *follow && !*steps && !out.JSON && cli.IsTerminal(e.Out) {
			stories.screen = e.Out.(*os.File)
		}
		return printFeed(ctx, cl, stories, *follow, out)
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

// register defines the flags, except for --since, whose meaning differs between commands.
func (f *eventFlags) register(c *cobra.Command) {
	c.Flags().StringVar(&f.group, "group", "", "show only events of the shard group `NAME`")
	c.Flags().StringVar(&f.shard, "shard", "", "show only events of this `SHARD`, such as orders/112")
	c.Flags().StringVar(&f.node, "node", "", "show only events that involve this `NODE`")
	c.Flags().StringSliceVar(&f.kinds, "kind", nil, "show only events of these `KINDS`")
	c.Flags().StringVar(&f.rangeID, "range", "", "show only events of the range `ID`, such as r104")
	c.MarkFlagsMutuallyExclusive("group", "shard")
	cli.CompleteValues(c, "kind", eventKinds()...)
}

// eventKinds returns the names of the kinds.
func eventKinds() (names []string) {
	for _, k := range slices.Sorted(maps.Keys(clusterpb.Kind_name))[1:] {
		names = append(names, kindString(clusterpb.Kind(k)))
	}
	return names
}

func kindString(k clusterpb.Kind) string {
	return strings.ReplaceAll(enumString("KIND_", k.String()), "_", "-")
}

func (f *eventFlags) filter(names *cli.Directory, now time.Time) (*clusterpb.Filter, error) {
	out := &clusterpb.Filter{Group: cmp.Or(f.group, f.shard)} // --shard also accepts the name of a group
	var shardErr, nodeErr, rangeErr, kindErr error
	if f.rangeID != "" {
		out.RangeId, rangeErr = cli.ParseID(f.rangeID, "r", "range")
	}
	if strings.Contains(f.shard, "/") {
		out.Shard = new(uint32)
		out.Group, *out.Shard, shardErr = parseShard(f.shard)
	}
	if f.node != "" {
		out.NodeId, nodeErr = names.Parse(f.node)
	}
	for _, name := range f.kinds {
		k := clusterpb.Kind_value["KIND_"+strings.ToUpper(strings.ReplaceAll(name, "-", "_"))]
		out.Kinds = append(out.Kinds, clusterpb.Kind(k))
		if k == 0 {
			kindErr = fmt.Errorf("--kind: unknown kind %q (valid: %s)", name, strings.Join(eventKinds(), ", "))
		}
	}
	if f.since != 0 {
		out.SinceUnixMicros = now.Add(-f.since.Abs()).UnixMicro()
	}
	return out, cli.JoinUsageErrors(shardErr, nodeErr, rangeErr, kindErr)
}

// feed is one of the two views of cairn events.
type feed interface {
	// read requests the events since its previous call.
	read(context.Context) (*clusterpb.ListEventsResponse, error)
	// print prints what has changed since its previous call, and the notices.
	print(out printer, notices []string) error
	howToSeeOmitted() string
}

// eventFeed shows single events.
type eventFeed struct {
	client clusterpb.ClusterClient
	stderr io.Writer
	req    *clusterpb.ListEventsRequest
	latest *clusterpb.ListEventsResponse
}

func (f *eventFeed) read(ctx context.Context) (*clusterpb.ListEventsResponse, error) {
	resp, err := listEvents(ctx, f.client, f.req)
	if err == nil {
		f.latest, f.req.After, f.req.Limit = resp, resp.Next, 0
	}
	return resp, err
}

func (f *eventFeed) print(out printer, notices []string) error {
	printNotices(f.stderr, notices)
	return out.events(f.latest.Events)
}

func (*eventFeed) howToSeeOmitted() string { return "raise --limit, or add a filter" }

func listEvents(
	ctx context.Context, cl clusterpb.ClusterClient, req *clusterpb.ListEventsRequest,
) (*clusterpb.ListEventsResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, cli.StatusTimeout)
	defer cancel()
	return cl.ListEvents(ctx, req)
}

func printNotices(stderr io.Writer, notices []string) {
	for _, notice := range notices {
		fmt.Fprintln(stderr, notice)
	}
}

// printFeed prints a feed. With follow it polls for more until ctx ends, also across a restart of the node.
func printFeed(ctx context.Context, cl clusterpb.ClusterClient, f feed, follow bool, out printer) error {
	var previous *clusterpb.ListEventsResponse
	err := await.Loop{Interval: pollInterval}.Until(ctx, func(ctx context.Context) (bool, error) {
		resp, err := f.read(ctx)
		switch {
		case err != nil && previous == nil:
			return false, err
		case err != nil:
			return false, await.Retryable(err)
		}
		if previous != nil && len(resp.Events) > 0 {
			out.nodes = cli.FetchDirectory(ctx, cl) // nodes may have joined
		}
		var notices []string
		if len(resp.Unreachable) > 0 && !slices.Equal(resp.Unreachable, previous.GetUnreachable()) {
			notices = append(notices, "events of unreachable nodes are missing: "+out.nodes.List(resp.Unreachable))
		}
		if resp.Omitted > 0 {
			notices = append(notices, "omitted "+cli.Plural(int(resp.Omitted), "older event", "older events")+
				": "+f.howToSeeOmitted())
		}
		previous = resp
		return !follow, f.print(out, notices)
	})
	switch stopped, ok := errors.AsType[*await.StoppedError](err); {
	case !ok:
		return err
	case stopped.PollsFailed || !follow:
		return stopped.Cause
	}
	return nil // Ctrl-C is the usual way to stop following
}

func eventTime(unixMicros int64) string {
	return time.UnixMicro(unixMicros).UTC().Format("2006-01-02T15:04:05.000Z")
}

func (p printer) eventView(e *clusterpb.Event) eventView {
	shardOf := func(rangeID uint64) (string, uint32) {
		// After a split or merge, the directory has another shard for the event's range.
		if e.Shard != nil && rangeID == e.RangeId {
			return e.Group, *e.Shard
		}
		return p.nodes.Shard(rangeID)
	}
	return eventView{
		Time:     eventTime(e.UnixMicros),
		Node:     e.NodeId,
		NodeName: p.nodes.Name(e.NodeId),
		Kind:     kindString(e.Kind),
		Group:    e.Group,
		Shard:    e.Shard,
		Range:    e.RangeId,
		Epoch:    e.Epoch,
		Peer:     e.PeerNodeId,
		Message:  diagnosis.Names{Node: p.nodes.Name, Shard: shardOf}.Expand(e.Message),
		Caller:   e.Caller,
		Address:  e.CallerAddress,
		Related:  e.RelatedShards,
	}
}

func (p printer) events(events []*clusterpb.Event) error {
	if !p.JSON {
		return p.Rows(nil, p.eventRows(events))
	}
	for _, e := range events {
		if err := json.NewEncoder(p.Writer).Encode(p.eventView(e)); err != nil {
			return err
		}
	}
	return nil
}

func (p printer) eventRows(events []*clusterpb.Event) (rows [][]string) {
	for _, e := range events {
		v := p.eventView(e)
		subject, detail := orDash(v.Group), oneLine(v.Message)
		if v.Shard != nil {
			subject = cli.ShardName(v.Group, *v.Shard)
		} else if v.Range != 0 {
			subject = fmt.Sprintf("r%d", v.Range)
		}
		if v.Peer != 0 && e.Kind == clusterpb.Kind_KIND_LEADER_CHANGED {
			cause, _, _ := strings.Cut(detail, ": ") // the message has the form "CAUSE: EVIDENCE"
			detail = cause + " from " + p.nodes.Name(v.Peer) + detail[len(cause):]
		}
		if v.Address != "" {
			v.Caller += " at " + v.Address
		}
		if v.Caller != "" {
			detail = v.Caller + ": " + detail
		}
		if v.Epoch != 0 {
			detail += fmt.Sprintf(" (epoch %d)", v.Epoch)
		}
		rows = append(rows, []string{v.Time, v.NodeName, v.Kind, subject, detail})
	}
	return rows
}
