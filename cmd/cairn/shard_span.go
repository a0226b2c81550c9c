package main

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/shardstatus"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// This file has the output that only the shards of partitioned groups have. Scripts rely on the JSON of its views:
// fields may only be added.

// spanView is the span [Start, End) of a shard. An empty bound is open. A hash is hexadecimal, and a key has Go's
// escapes for its unprintable bytes.
type spanView struct {
	Start string `json:"start"`
	End   string `json:"end"`
}

// cutView is a split or a merge.
type cutView struct {
	From   []partView `json:"from"`
	To     []partView `json:"to"`
	Reason string     `json:"reason"`
}

type partView struct {
	Shard *uint32 `json:"shard"` // null for the results of a dry run
	spanView
}

// splitsView describes the past, present and next split or merge of a shard.
type splitsView struct {
	Span     *spanView    `json:"span,omitempty"`
	Origin   *cutView     `json:"origin,omitempty"`   // the split or merge that created the shard
	Reshard  *reshardView `json:"reshard,omitempty"`  // an attempt that runs, or was recently cancelled
	Triggers string       `json:"triggers,omitempty"` // why the shard will split or merge automatically, or why not
	Hot      bool         `json:"hot,omitempty"`      // splits cannot bring its load below split_load

	// These sentences are for the tables, and may be empty.
	origin, running, cancelled string
}

// partitionName returns the value of --partition with which a group was created.
func partitionName(rec *metapb.KeyspaceRecord) string {
	if !cli.IsPartitioned(rec) {
		return "modulo"
	}
	return enumString("SHARD_PARTITION_", rec.ShardGroup.Partition.String())
}

func toSpanView(partition metapb.ShardPartition, start, end []byte) spanView {
	if partition == metapb.ShardPartition_SHARD_PARTITION_HASH {
		return spanView{fmt.Sprintf("%#x", start), fmt.Sprintf("%#x", end)}
	}
	return spanView{keyString(start), keyString(end)}
}

func (s spanView) cells() []string { return []string{orDash(s.Start), orDash(s.End)} }

func (s spanView) sentence() string {
	return "from " + cmp.Or(s.Start, "the start") + " to " + cmp.Or(s.End, "the end")
}

func toCutView(partition metapb.ShardPartition, cut *metapb.ShardCut) cutView {
	convert := func(parts []*metapb.ShardPart) (views []partView) {
		for _, p := range parts {
			views = append(views, partView{&p.Id, toSpanView(partition, p.Start, p.End)})
		}
		return views
	}
	return cutView{From: convert(cut.GetFrom()), To: convert(cut.GetTo()), Reason: cut.GetReason()}
}

// cutTitle returns "split of orders/3", or "merge of orders/16 and orders/17".
func cutTitle(group string, cut *metapb.ShardCut) string {
	if len(cut.GetFrom()) == 2 {
		return "merge of " + reshard.Names(group, cut.From)
	}
	return "split of " + reshard.Names(group, cut.GetFrom())
}

// toSplitsView returns the zero view unless st is a shard of a partitioned group. st may be nil.
func toSplitsView(st *clusterpb.ShardStatus) (v splitsView) {
	d := st.GetDescriptor_()
	if !desc.Partitioned(d) {
		return v
	}
	group, partition, leader := d.Shard.Group, d.Shard.Partition, shardstatus.CopyOn(st, d.ShardLeader.GetNodeId())
	v.Span, v.Triggers, v.Hot = new(toSpanView(partition, d.Start, d.End)), leader.GetTriggers(), leader.GetHot()
	if origin := d.Shard.Origin; origin != nil {
		v.Origin, v.origin = new(toCutView(partition, origin)), cutTitle(group, origin)+": "+origin.Reason
		if d.Shard.Unsettled {
			v.running = cutTitle(group, origin) + ": the nodes are cutting their copies"
		}
	}
	for _, c := range st.Copies {
		switch r := c.Reshard; {
		case r == nil, r.State == reshard.Done:
		case r.State == reshard.Cancelled:
			v.Reshard = cmp.Or(v.Reshard, toReshardView(partition, r))
			v.cancelled = cutTitle(group, r.Cut) + ": " + r.Refusal
		default:
			v.Reshard = toReshardView(partition, r)
			v.running = strings.TrimSuffix(cutTitle(group, r.Cut)+" ("+r.Cut.GetReason()+"): "+r.Waiting, ": ")
		}
	}
	return v
}

// splitRows returns the lines about splits and merges that cairn shard show and cairn shard why print.
func (p printer) splitRows(v splitsView) [][]string {
	rows := [][]string{
		{"in progress", v.running}, {"cancelled", v.cancelled}, {"created by", v.origin}, {"size and load", v.Triggers},
	}
	for _, row := range rows {
		row[1] = oneLine(p.nodes.WithNames(row[1]))
	}
	return slices.DeleteFunc(rows, func(row []string) bool { return row[1] == "" })
}

// reshardView is the output for an attempt to split or merge. Scripts rely on its JSON: fields may only be added.
type reshardView struct {
	Group string `json:"group"`
	cutView
	State   string `json:"state"` // planned, running, committed, done or cancelled
	Waiting string `json:"waiting,omitempty"`
	Refusal string `json:"refusal,omitempty"` // why it was cancelled
	DryRun  bool   `json:"dry_run"`
}

func toReshardView(partition metapb.ShardPartition, r *clusterpb.Reshard) *reshardView {
	v := &reshardView{
		Group:   r.Group,
		cutView: toCutView(partition, r.Cut),
		State:   enumString("RESHARD_STATE_", r.State.String()),
		Waiting: r.Waiting,
		Refusal: r.Refusal,
		DryRun:  r.State == reshard.Planned,
	}
	if v.DryRun {
		for i := range v.To {
			v.To[i].Shard = nil
		}
	}
	return v
}
