package main

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/shardstatus"
	"github.com/cairndb/cairn/meta/desc"
)

// shownEvents is the number of events in cairn shard show.
const shownEvents = 10

func newShardLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls GROUP", Aliases: []string{"list"},
		Short: "List the shards of a group",
		Long: `List the shards of a group, as their nodes report them now. EPOCH increases with each new leader.
The shards of a partitioned group are sorted by key. Each owns the keys or hashes from START to just before END.
If the database assigns the keys itself, OWNS describes those of each shard, and MEMORY is what placement counts for
each of its copies. QPS is the number of requests per second.

STATE:
  led           a copy serves clients
  handing over  the leader has stopped, and another copy is about to lead
  opening       a split or merge has just created the shard, and a copy is about to lead
  stopped       a restore or an upgrade is about to switch the data; see cairn op ls
  following     the copies follow a foreign primary, until cairn shard promote
  no leader     the node at --host cannot reach a serving copy: see cairn shard show`,
		Example: `  cairn shard ls orders
  cairn shard ls orders -o json | jq '.[] | select(.leader == 0)'`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listShardGroups)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		shards, err := fetchShards(ctx, cl, args[0])
		if err != nil {
			return err
		}
		var views []shardView
		for _, st := range shards {
			views = append(views, toShardView(st))
		}
		if len(views) > 0 && views[0].Span != nil {
			slices.SortFunc(views, func(a, b shardView) int {
				return bytes.Compare(a.descriptor.GetStart(), b.descriptor.GetStart())
			})
		}
		return out.Rows(views, out.shardRows(args[0], views...))
	}
	runWithClient(c, e, groupTimeout, action)
	return c
}

func newShardShow(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "show SHARD",
		Short: "Show the copies and the latest events of a shard",
		Long: `Show the copies and the latest events of a shard.

  ROLE      a voter has data and votes; a witness only votes; an observer only has data; a learner is being added
  SYNC      only for a shard with an in-sync set. A copy that is in sync has every acknowledged write, and may lead.
            Writes also wait for a copy that is joining, but not for one that is out
  STATE     leading, caught up, behind, stalled, copying, no data, voting (a witness) or unreachable;
            complete means that the copy has data, but no leader reports how current it is
  POSITION  EPOCH:OFFSET of the last record that the copy has synced
  LAG       data that the copy lacks, according to the leader
  REPLAY    data that the copy has not applied, including LAG; it delays a failover to the copy
  WAITING   why the copy cannot take its next step

The table uses the terms that the database declares. For PostgreSQL, the leader is the primary, the other voters are
standbys, a standby that has caught up is streaming, and the position is a TIMELINE and an LSN. The JSON is the same
for all.

The table of guarantees has the weakest level of fencing among the voters, and what an acknowledged write means.
Cairn does not verify what the database or its agent declares there.

If the storage has a repository, the command also prints the last backup and the times that can be restored. In a
partitioned group, it prints the split or merge that created the shard, and whether another one is due.`,
		Example: `  cairn shard show orders/112
  cairn shard show orders/112 -o json | jq .members`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listShards)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		group, n, err := findShard(ctx, cl, args[0])
		if err != nil {
			return err
		}
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: group, First: n, Limit: 1})
		if err != nil {
			return err
		}
		filter := &clusterpb.Filter{
			Group:           group,
			Shard:           &n,
			SinceUnixMicros: resp.Group.GetRecord().GetCreatedUnixMicros(),
		}
		for k := range clusterpb.Kind_name {
			// Omit the routine events of moves and backups, which would displace all other events.
			if kind := clusterpb.Kind(k); kind != clusterpb.Kind_KIND_PLACEMENT && kind != clusterpb.Kind_KIND_BACKUP {
				filter.Kinds = append(filter.Kinds, kind)
			}
		}
		events, err := cl.ListEvents(ctx, &clusterpb.ListEventsRequest{Filter: filter, Limit: shownEvents})
		if err != nil {
			return err
		}
		return out.shard(group, termsOf(resp.Group), resp.Shards[0], events)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

func (p printer) shardRows(group string, views ...shardView) [][]string {
	rows := [][]string{{"SHARD", "STATE", "LEADER", "EPOCH", "SIZE", "QPS", "COPIES"}}
	if len(views) > 0 && views[0].Span != nil {
		rows[0] = append(rows[0], "START", "END")
	}
	showsOwned := slices.ContainsFunc(views, func(v shardView) bool { return v.Owns != "" })
	if showsOwned {
		rows[0] = append(rows[0], "MEMORY", "OWNS")
	}
	for _, v := range views {
		leader := "-"
		if v.Leader != 0 {
			leader = p.nodes.Name(v.Leader)
		}
		if v.Paused {
			v.State += ", paused"
		}
		if v.Hot {
			v.State += ", hot"
		}
		row := []string{
			cli.ShardName(group, v.Shard), v.State, leader, fmt.Sprint(v.Epoch), base.FormatBytes(v.Bytes),
			fmt.Sprintf("%.0f", v.QPS), orDash(p.replicaList(v.descriptor)),
		}
		if v.Span != nil {
			row = append(row, v.Span.cells()...)
		}
		if showsOwned {
			memory := "-"
			if v.Memory > 0 {
				memory = base.FormatBytes(v.Memory)
			}
			row = append(row, memory, orDash(oneLine(v.Owns)))
		}
		rows = append(rows, row)
	}
	return rows
}

func (p printer) shard(group string, t terms, st *clusterpb.ShardStatus, events *clusterpb.ListEventsResponse) error {
	v := toShardView(st)
	v.Warnings = p.roleWarnings(st.Descriptor_)
	v.Guarantees = toGuaranteesView(st)
	v.Backups = toBackupStatusView(shardstatus.CopyOn(st, v.Leader))
	for _, r := range st.Descriptor_.GetReplicas() {
		c := toCopyView(st, r)
		if slices.Contains(events.Unreachable, r.NodeId) {
			c.State = "unreachable"
			if l := st.Descriptor_.GetShardLeader(); v.Leader == 0 && l.GetNodeId() == r.NodeId && !l.GetClosed() {
				c.Waiting = "last known leader: if only a link is broken, it still serves. Ask another node with --host"
			}
		} else if v.Leader == 0 {
			c.Waiting = cmp.Or(c.Waiting, shardstatus.MissingMajority(st))
		}
		v.Members = append(v.Members, c)
	}
	for _, e := range events.Events {
		v.Events = append(v.Events, p.eventView(e))
	}
	rows := slices.Concat(p.summaryRows(group, t, v), p.copyRows(t, st, v.Members),
		p.guaranteeRows(v.Guarantees), v.Backups.rows())
	if splits := p.splitRows(v.splitsView); len(splits) > 0 {
		rows = slices.Concat(rows, [][]string{nil}, splits)
	}
	if err := p.Rows(v, rows); err != nil || p.JSON {
		return err
	}
	gap := "\n"
	for _, w := range v.Warnings {
		fmt.Fprintf(p.Writer, "%swarning: %s\n", gap, w)
		gap = ""
	}
	for _, c := range v.Members {
		for _, w := range c.Warnings {
			fmt.Fprintf(p.Writer, "%swarning: %s: %s\n", gap, p.nodes.Name(c.Node), oneLine(w))
			gap = ""
		}
	}
	if len(v.Events) == 0 {
		return nil
	}
	fmt.Fprintln(p.Writer)
	return p.events(events.Events)
}

// summaryRows returns the first table of cairn shard show.
func (p printer) summaryRows(group string, t terms, v shardView) [][]string {
	v.State = t.state(v.State)
	rows := p.shardRows(group, v)
	rows[0][slices.Index(rows[0], "LEADER")] = strings.ToUpper(t.leader())
	return rows
}

// copyRows returns an empty line and the table of a shard's copies.
func (p printer) copyRows(t terms, st *clusterpb.ShardStatus, copies []copyView) [][]string {
	rows := [][]string{nil}
	addRow := func(node, role, sync, state string, position []string, rest ...string) {
		row := []string{node, role}
		if desc.HasInSyncSet(st.Descriptor_) {
			row = append(row, sync)
		}
		rows = append(rows, slices.Concat(row, []string{state}, position, rest))
	}
	addRow("NODE", "ROLE", "SYNC", "STATE", t.positionTitles(), "SIZE", "LAG", "REPLAY", "WAITING")
	for _, c := range copies {
		size, lag, replay := "-", "-", "-"
		if c.Position != "" {
			size = base.FormatBytes(c.Bytes)
		}
		if c.Lag != nil {
			lag, replay = base.FormatBytes(*c.Lag), base.FormatBytes(*c.Replay)
		}
		addRow(p.nodes.Name(c.Node), t.role(st, &c), orDash(c.Sync), t.state(c.State), t.position(st, &c),
			size, lag, replay, orDash(oneLine(p.nodes.WithNames(c.Waiting))))
	}
	return rows
}
