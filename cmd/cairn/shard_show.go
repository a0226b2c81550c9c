package main

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// shownEvents is the number of events in cairn shard show.
const shownEvents = 10

// shardView is the output for a shard. Scripts rely on its JSON: fields may only be added.
type shardView struct {
	descriptor *metapb.RangeDescriptor

	Shard    uint32   `json:"shard"`
	Range    uint64   `json:"range"`
	State    string   `json:"state"`
	Paused   bool     `json:"paused"`
	Leader   uint64   `json:"leader"` // the leader's node; 0 if no copy serves
	Endpoint string   `json:"endpoint"`
	Epoch    uint64   `json:"epoch"`
	Bytes    uint64   `json:"bytes"` // size of the largest copy
	QPS      float64  `json:"rate"`
	Copies   []uint64 `json:"copies"` // the nodes that have a copy, apart from observers

	Witnesses []uint64 `json:"witnesses,omitempty"`
	Observers []uint64 `json:"observers,omitempty"`
	InSync    []uint64 `json:"in_sync,omitempty"`  // only for a shard with an in-sync set
	Upstream  string   `json:"upstream,omitempty"` // the foreign primary that the shard follows
	splitsView

	// Only in cairn shard show.
	Members  []copyView        `json:"members,omitempty"`
	Backups  *backupStatusView `json:"backups,omitempty"`
	Warnings []string          `json:"warnings,omitempty"`
	Events   []eventView       `json:"events,omitempty"`
}

type copyView struct {
	Node uint64 `json:"node"`
	roleView
	State    string   `json:"state"`
	Position string   `json:"position"` // EPOCH:OFFSET; empty: unknown
	Bytes    uint64   `json:"bytes"`
	Lag      *uint64  `json:"lag_bytes"`        // null: unknown
	Replay   *uint64  `json:"replay_lag_bytes"` // includes Lag
	Waiting  string   `json:"waiting"`
	Warnings []string `json:"warnings,omitempty"`
}

func newShardLs(e env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls GROUP", Aliases: []string{"list"},
		Short: "List the shards of a group",
		Long: `List the shards of a group, as their nodes report them now. EPOCH increases with each new leader.
The shards of a partitioned group are sorted by key. Each owns the keys or hashes from START to just before END.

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
	completeArgs(c, e, listShardGroups)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		var views []shardView
		for first, more := uint32(0), true; more; {
			reqCtx, cancel := context.WithTimeout(ctx, statusTimeout)
			resp, err := cl.ListShards(reqCtx, &clusterpb.ListShardsRequest{
				Group: args[0],
				First: first,
				Limit: math.MaxUint32,
			})
			cancel()
			if err != nil {
				return err
			}
			for _, st := range resp.Shards {
				views = append(views, toShardView(st))
			}
			first, more = nextPage(first, resp)
		}
		if len(views) > 0 && views[0].Span != nil {
			slices.SortFunc(views, func(a, b shardView) int {
				return bytes.Compare(a.descriptor.GetStart(), b.descriptor.GetStart())
			})
		}
		return out.rows(views, out.shardRows(args[0], views...))
	}
	runWithClient(c, e, groupTimeout, action)
	return c
}

// nextPage returns where a listing continues after the page that starts at first, or false after the last page.
func nextPage(first uint32, resp *clusterpb.ListShardsResponse) (next uint32, more bool) {
	if isPartitioned(resp.Group.GetRecord()) {
		return resp.Next, resp.Next != 0
	}
	next = first + uint32(len(resp.Shards)) // a node of version 0.2 does not set resp.Next
	return next, next < shardCount(resp.Group)
}

func newShardShow(e env) *cobra.Command {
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

For PostgreSQL, the table uses that database's terms. The leader is the primary, the other voters are standbys, a
standby that has caught up is streaming, and the position is a TIMELINE and an LSN. The JSON is the same for all.

If the storage has a repository, the command also prints the last backup and the times that can be restored. In a
partitioned group, it prints the split or merge that created the shard, and whether another one is due.`,
		Example: `  cairn shard show orders/112
  cairn shard show orders/112 -o json | jq .members`,
		Args: cobra.ExactArgs(1),
	}
	completeArgs(c, e, listShards)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		group, n, err := parseShard(args[0])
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
		return out.shard(group, resp.Shards[0], events)
	}
	runWithClient(c, e, changeTimeout, action)
	return c
}

func toShardView(st *clusterpb.ShardStatus) shardView {
	d, l := st.Descriptor_, st.Descriptor_.GetShardLeader()
	v := shardView{
		Shard:  st.Shard,
		Range:  d.GetRangeId(),
		State:  "no leader",
		Paused: d.GetShard().GetPaused(),
		Epoch:  l.GetEpoch(),
		Copies: desc.NodesOfKind(d, desc.Copy),

		Witnesses:  desc.NodesOfKind(d, desc.Witness),
		Observers:  desc.NodesOfKind(d, desc.Observer),
		InSync:     desc.InSyncNodes(d),
		Upstream:   d.GetShard().GetUpstream(),
		splitsView: toSplitsView(st),
		descriptor: d,
	}
	for _, c := range st.Copies {
		v.Bytes = max(v.Bytes, c.Bytes)
	}
	switch c := copyOn(st, l.GetNodeId()); {
	case c.GetServes():
		v.State, v.Leader, v.Endpoint, v.QPS = "led", l.NodeId, l.Endpoint, c.Rate
	case v.Upstream != "":
		v.State = "following"
	case desc.IsStopped(d):
		v.State = "stopped"
	case c != nil && d.GetShard().GetUnsettled():
		v.State = "opening"
	case c != nil && l.Closed && !desc.BeginsLineage(d):
		v.State = "handing over"
	}
	return v
}

// copyOn returns a node's report on its copy, or nil.
func copyOn(st *clusterpb.ShardStatus, node uint64) *clusterpb.CopyStatus {
	if i := slices.IndexFunc(st.Copies, func(c *clusterpb.CopyStatus) bool { return c.NodeId == node }); i >= 0 {
		return st.Copies[i]
	}
	return nil
}

func toCopyView(d *metapb.RangeDescriptor, r *metapb.Replica, c, leader *clusterpb.CopyStatus) copyView {
	v := copyView{
		Node:     r.NodeId,
		roleView: toRoleView(d, r),
		State:    "complete",
		Bytes:    c.GetBytes(),
		Waiting:  c.GetWaiting(),
		Warnings: c.GetWarnings(),
	}
	for _, p := range c.GetBackupProblems() {
		v.Warnings = append(v.Warnings, p.Cause)
	}
	for _, f := range leader.GetFollowers() {
		if f.ReplicaId == r.ReplicaId {
			v.Replay = new(f.BytesLeft + f.BytesUnapplied)
			v.State, v.Lag = "behind", &f.BytesLeft
			if f.Stalled {
				v.State = "stalled"
			} else if f.CaughtUp {
				v.State = "caught up"
			}
		}
	}
	switch {
	case r.Kind == desc.Witness && c != nil:
		v.State = "voting"
		return v
	case c.GetPosition() == nil:
		v.State = "no data"
		return v
	case c == leader:
		v.State = "leading"
	case !c.Whole:
		v.State = "copying"
	}
	v.Position = fmt.Sprintf("%d:%d", c.Position.Epoch, c.Position.Offset)
	return v
}

func (p printer) shardRows(group string, views ...shardView) [][]string {
	rows := [][]string{{"SHARD", "STATE", "LEADER", "EPOCH", "SIZE", "QPS", "COPIES"}}
	if len(views) > 0 && views[0].Span != nil {
		rows[0] = append(rows[0], "START", "END")
	}
	for _, v := range views {
		leader := "-"
		if v.Leader != 0 {
			leader = p.nodes.name(v.Leader)
		}
		if v.Paused {
			v.State += ", paused"
		}
		if v.Hot {
			v.State += ", hot"
		}
		row := []string{
			shardName(group, v.Shard), v.State, leader, fmt.Sprint(v.Epoch), byteCount(v.Bytes),
			fmt.Sprintf("%.0f", v.QPS), orDash(p.replicaList(v.descriptor)),
		}
		if v.Span != nil {
			row = append(row, v.Span.cells()...)
		}
		rows = append(rows, row)
	}
	return rows
}

func (p printer) shard(group string, st *clusterpb.ShardStatus, events *clusterpb.ListEventsResponse) error {
	v := toShardView(st)
	v.Warnings = p.roleWarnings(st.Descriptor_)
	v.Backups = toBackupStatusView(copyOn(st, v.Leader))
	for _, r := range st.Descriptor_.GetReplicas() {
		c := toCopyView(st.Descriptor_, r, copyOn(st, r.NodeId), copyOn(st, v.Leader))
		if slices.Contains(events.Unreachable, r.NodeId) {
			c.State = "unreachable"
			if l := st.Descriptor_.GetShardLeader(); v.Leader == 0 && l.GetNodeId() == r.NodeId && !l.GetClosed() {
				c.Waiting = "last known leader: if only a link is broken, it still serves. Ask another node with --host"
			}
		} else if v.Leader == 0 {
			c.Waiting = cmp.Or(c.Waiting, missingMajority(st))
		}
		v.Members = append(v.Members, c)
	}
	for _, e := range events.Events {
		v.Events = append(v.Events, p.eventView(e))
	}
	rows := slices.Concat(p.summaryRows(group, st, v), p.copyRows(st, v.Members), v.Backups.rows())
	if splits := p.splitRows(v.splitsView); len(splits) > 0 {
		rows = slices.Concat(rows, [][]string{nil}, splits)
	}
	if err := p.rows(v, rows); err != nil || p.json {
		return err
	}
	gap := "\n"
	for _, w := range v.Warnings {
		fmt.Fprintf(p.writer, "%swarning: %s\n", gap, w)
		gap = ""
	}
	for _, c := range v.Members {
		for _, w := range c.Warnings {
			fmt.Fprintf(p.writer, "%swarning: %s: %s\n", gap, p.nodes.name(c.Node), oneLine(w))
			gap = ""
		}
	}
	if len(v.Events) == 0 {
		return nil
	}
	fmt.Fprintln(p.writer)
	return p.events(events.Events)
}

// summaryRows returns the first table of cairn shard show.
func (p printer) summaryRows(group string, st *clusterpb.ShardStatus, v shardView) [][]string {
	if !isPostgres(st) {
		return p.shardRows(group, v)
	}
	v.State = postgresState(v.State)
	rows := p.shardRows(group, v)
	rows[0][slices.Index(rows[0], "LEADER")] = "PRIMARY"
	return rows
}

// copyRows returns an empty line and the table of a shard's copies.
func (p printer) copyRows(st *clusterpb.ShardStatus, copies []copyView) [][]string {
	rows := [][]string{nil}
	addRow := func(node, role, sync, state string, position []string, rest ...string) {
		row := []string{node, role}
		if desc.HasInSyncSet(st.Descriptor_) {
			row = append(row, sync)
		}
		rows = append(rows, slices.Concat(row, []string{state}, position, rest))
	}
	positionTitles := []string{"POSITION"}
	if isPostgres(st) {
		positionTitles = []string{"TIMELINE", "LSN"}
	}
	addRow("NODE", "ROLE", "SYNC", "STATE", positionTitles, "SIZE", "LAG", "REPLAY", "WAITING")
	for _, c := range copies {
		role, state, position := c.title(), c.State, []string{orDash(c.Position)}
		if isPostgres(st) {
			role, state, position = postgresCells(st, &c)
		}
		size, lag, replay := "-", "-", "-"
		if c.Position != "" {
			size = byteCount(c.Bytes)
		}
		if c.Lag != nil {
			lag, replay = byteCount(*c.Lag), byteCount(*c.Replay)
		}
		addRow(p.nodes.name(c.Node), role, orDash(c.Sync), state, position, size, lag, replay,
			orDash(oneLine(p.nodes.withNames(c.Waiting))))
	}
	return rows
}
