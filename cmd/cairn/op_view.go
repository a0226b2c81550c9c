package main

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/shards/replacement"
)

// opView is the output for an operation. Scripts rely on its JSON: fields may only be added.
type opView struct {
	ID         uint64   `json:"id"` // 0: dry run
	Kind       string   `json:"kind"`
	State      string   `json:"state"`
	Nodes      []uint64 `json:"nodes"`
	Range      uint64   `json:"range,omitempty"`
	Voters     []uint64 `json:"voters,omitempty"`
	Leader     uint64   `json:"leader,omitempty"`
	Total      uint64   `json:"total"` // number of replicas to move; for a drain, of leaders
	Left       uint64   `json:"left"`
	BytesTotal uint64   `json:"bytes_total"`
	BytesLeft  uint64   `json:"bytes_left"`
	Estimate   float64  `json:"estimate_seconds"` // 0: unknown
	Waiting    string   `json:"waiting"`          // why the operation is stalled; empty while it makes progress
	Outcome    string   `json:"outcome"`          // set when the operation has finished
	Created    string   `json:"created"`
	Changed    string   `json:"changed"`
	Until      string   `json:"until,omitempty"`   // safe-to-stop --hold reserves the nodes until then
	At         string   `json:"at,omitempty"`      // when a scheduled operation starts
	Stage      string   `json:"stage,omitempty"`   // current stage of a rollout, a restore or an upgrade
	Verdict    string   `json:"verdict,omitempty"` // result of the checks on a rollout's last batch
	Failure    string   `json:"failure,omitempty"` // why a rollout is paused or rolling back
	Notes      []string `json:"notes,omitempty"`   // from the copies, about a restore or an upgrade

	Replacement *replacementView `json:"replacement,omitempty"` // only for the kind "replace"
}

func toOpView(op *metapb.Operation) opView {
	return opView{
		ID:         op.OpId,
		Kind:       operation.Kind(op.Kind),
		State:      operation.StateOf(op),
		Nodes:      append([]uint64{}, op.Nodes...),
		Range:      op.RangeId,
		Voters:     op.Voters,
		Leader:     op.Leader,
		Total:      op.Total,
		Left:       op.Left,
		BytesTotal: op.BytesTotal,
		BytesLeft:  op.BytesLeft,
		Estimate:   float64(op.EstimateMicros) / 1e6,
		Waiting:    op.Waiting,
		Outcome:    op.Outcome,
		Created:    timeString(op.CreatedUnixMicros),
		Changed:    timeString(op.ChangedUnixMicros),
		Until:      timeString(op.UntilUnixMicros),
		At:         timeString(op.Scheduled.GetAtUnixMicros()),
		Stage:      cmp.Or(op.Rollout.GetStage(), replacement.Stage(op.Replacement)),
		Verdict:    op.Rollout.GetVerdict(),
		Failure:    cmp.Or(op.Rollout.GetFailure(), op.Replacement.GetFailure()),
		Notes:      op.Replacement.GetNotes(),

		Replacement: toReplacementView(op.Replacement),
	}
}

// detail returns the most relevant text about an operation: its result, its expiry, or why there is no progress.
func (v *opView) detail() string {
	switch {
	case v.Outcome != "":
		return v.Outcome
	case v.Until != "":
		return "until " + v.Until
	}
	parts := slices.DeleteFunc([]string{v.Stage, v.Failure, v.Waiting}, func(s string) bool { return s == "" })
	return orDash(strings.Join(parts, ": "))
}

func (v *opView) progress() string {
	if v.Total == 0 {
		return "-"
	}
	return fmt.Sprintf("%d of %d", v.Total-v.Left, v.Total)
}

func (v *opView) eta() string {
	if v.Estimate == 0 {
		return "-"
	}
	return time.Duration(v.Estimate * float64(time.Second)).Round(time.Second).String()
}

func opID(op *metapb.Operation) string {
	if op.OpId == 0 {
		return "(new)"
	}
	return fmt.Sprint(op.OpId)
}

func (p printer) operations(ops []*metapb.Operation) error {
	views := []opView{}
	rows := [][]string{{"ID", "OPERATION", "STATE", "PROGRESS", "ETA", "DETAIL"}}
	for _, op := range ops {
		v := toOpView(op)
		views = append(views, v)
		rows = append(rows, []string{
			opID(op), p.nodes.WithNames(operation.Describe(op)), v.State,
			v.progress(), v.eta(), p.nodes.WithNames(v.detail()),
		})
	}
	return p.Rows(views, rows)
}

// operation prints one operation, with one line per property.
func (p printer) operation(op *metapb.Operation) error {
	v := toOpView(op)
	rows := [][]string{{"id", opID(op)}, {"operation", p.nodes.WithNames(operation.Describe(op))}, {"state", v.State}}
	add := func(name, value string) {
		if value != "" && value != "-" {
			rows = append(rows, []string{name, value})
		}
	}
	add("progress", v.progress())
	if v.BytesLeft > 0 {
		add("data left", fmt.Sprintf("%s of %s", base.FormatBytes(v.BytesLeft), base.FormatBytes(v.BytesTotal)))
	}
	add("eta", v.eta())
	add("reason", op.Rollout.GetReason())
	if v.Outcome == "" {
		add("stage", strings.Replace(v.Stage, "rollback",
			fmt.Sprintf("rolling back; follow it with cairn op show %d --wait", op.OpId), 1))
		add("failure", p.nodes.WithNames(v.Failure))
	}
	add("last verdict", p.nodes.WithNames(v.Verdict))
	add("waiting", p.nodes.WithNames(v.Waiting))
	add("result", p.nodes.WithNames(v.Outcome))
	for _, note := range v.Notes {
		add("note", p.nodes.WithNames(note))
	}
	if op.Scheduled != nil {
		add("created", v.Created)
	} else {
		add("started", v.Created)
	}
	add("updated", v.Changed)
	add("expires", v.Until)
	return p.Rows(v, rows)
}

// replacementView is the request for a restore or an upgrade. Scripts rely on its JSON: fields may only be added.
type replacementView struct {
	Kind    string            `json:"kind"` // "restore" or "upgrade"
	Shard   string            `json:"shard"`
	Options map[string]string `json:"options"`
}

func toReplacementView(r *metapb.Replacement) *replacementView {
	if r == nil {
		return nil
	}
	return &replacementView{Kind: r.Kind, Shard: cli.ShardName(r.Group, r.Shard), Options: r.Options}
}
