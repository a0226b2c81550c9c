package replacement

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/operation"
)

// story is an operation on three voters, of which replica 1 leads, and the observer 4. During one step, some replicas
// give a special answer. All other answers are done.
type story struct {
	kind     string
	step     metapb.ReplacementStep
	replicas []uint64
	answer   *metapb.ReplacementProgress
	want     string
}

func TestOutcomeDependsOnCopyAndStep(t *testing.T) {
	var silent *metapb.ReplacementProgress
	fails := &metapb.ReplacementProgress{Failure: "disk full"}
	skips := &metapb.ReplacementProgress{Done: true, Skipped: true}
	for _, s := range []story{
		{restore, Check, []uint64{2}, fails, "failed [] n2: disk full"},
		{restore, Check, []uint64{2}, silent, "done [1 3 4]"},
		{restore, Check, []uint64{4}, fails, "done [1 2 3]"},
		{restore, Prepare, []uint64{1}, fails, "failed [] n1: disk full"},
		{restore, Prepare, []uint64{1}, silent, "done [2 3 4]"},
		{restore, Prepare, []uint64{2}, fails, "done [1 3 4]"},
		{restore, Prepare, []uint64{2, 3}, fails, "failed [] too few copies"},
		{restore, Prepare, []uint64{2, 3}, skips, "done [1 4]"},
		{restore, Prepare, []uint64{1, 2, 3}, silent, "failed [] n3"},
		{restore, Stop, []uint64{1}, fails, "failed [] n1: disk full"},
		{restore, Complete, []uint64{1}, fails, "failed []"},
		{upgrade, Stop, []uint64{1}, fails, "failed []"},
		{upgrade, Complete, []uint64{3}, silent, "failed []"},
		{upgrade, Complete, []uint64{4}, silent, "done [1 2 3]"},
		{upgrade, Finish, []uint64{1}, fails, "done [1 2 3 4] the shard serves the new data, but n1: disk full"},
		{upgrade, Finish, []uint64{1}, silent, "failed [1 2 3 4] the shard has switched, but has no leader"},
	} {
		if got := s.run(t); !strings.HasPrefix(got, s.want) {
			t.Errorf("%s, %s, %v answer %v: got %q, want %q", s.kind, s.step, s.replicas, s.answer, got, s.want)
		}
	}
}

// run returns the final state, the replicas that have switched to prepared data, and the outcome.
func (s story) run(t *testing.T) string {
	d := desctest.InSyncShard("out out out observer", 6)
	d.Shard.Acks = metapb.ShardAcks_SHARD_ACKS_MAJORITY
	op, err := Start(d, s.kind, nil, 0)
	if err != nil {
		t.Fatal(err)
	}
	var driver Driver
	for f := (Facts{}); operation.Active(op) && f.Now.Sub(0) < time.Hour; {
		r := op.Replacement
		if m := Mark(r, d); m != nil && r.Step == Switch {
			lineage := &metapb.ShardLineage{Id: r.Id, FirstEpoch: 7, Prepared: m.Prepared}
			d = desc.Switch(d, lineage, d.Replicas[m.Source-1], m.History)
		} else if m != nil {
			d = desc.WithMark(d, m.Mark)
		}
		if _, err := Cancel(op, 0); err == nil && d.Shard.Lineage != nil {
			t.Errorf("the operation can be cancelled at %s, after the switch", r.Step)
		}
		f = Facts{Descriptor: d, Now: f.Now.Add(time.Second)}
		for _, replica := range Asked(r, d) {
			a := Answer{Replica: replica, Progress: &metapb.ReplacementProgress{Done: true}}
			if r.Step == s.step && slices.Contains(s.replicas, replica.ReplicaId) {
				a.Progress = s.answer
			}
			f.Answers = append(f.Answers, a)
		}
		op = cmp.Or(driver.Next(op, f), op)
	}
	if desc.IsStopped(d) {
		t.Errorf("the shard is still stopped after %v", op)
	}
	return fmt.Sprintf("%s %v %s", operation.State(op.State), d.Shard.Lineage.GetPrepared(), op.Outcome)
}
