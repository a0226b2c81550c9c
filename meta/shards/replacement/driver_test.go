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
	hangs := &metapb.ReplacementProgress{Activity: "replaying"}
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
		{restore, Complete, []uint64{1}, hangs, "failed [] n1: no progress for 5m0s (replaying)"},
		{restore, Complete, []uint64{2}, hangs, "done [1 3 4]"},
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

func TestStoppedShardWaitsOnlyBrieflyForObserver(t *testing.T) {
	for _, kind := range []string{restore, upgrade} {
		var first, last time.Duration
		got := drive(t, kind, nil /* options */, func(r *metapb.Replacement, f Facts, a *Answer) {
			if r.Step == Complete && a.Replica.ReplicaId == 4 {
				first, last = cmp.Or(first, f.Now.Sub(0)), f.Now.Sub(0)
				a.Progress = &metapb.ReplacementProgress{BytesDone: int64(last)}
			}
		})
		if !strings.HasPrefix(got, "done [1 2 3]") || last-first > 3*time.Second {
			t.Errorf("%s: got %q after %s, want a prompt switch without the observer", kind, got, last-first)
		}
	}
}

func TestSlowStepIsNotTakenForStalled(t *testing.T) {
	for kind, rate := range map[string]int64{restore: 1, upgrade: 0} {
		got := drive(t, kind, nil /* options */, func(r *metapb.Replacement, f Facts, a *Answer) {
			if minutes := int64(f.Now.Sub(0).Minutes()); r.Step == Complete && r.SourceDone && minutes < 30 {
				a.Progress = &metapb.ReplacementProgress{BytesDone: rate * minutes}
			}
		})
		if !strings.HasPrefix(got, "done [1 2 3 4]") {
			t.Errorf("%s: got %q, want a switch of all copies", kind, got)
		}
	}
}

func TestRestoreToLatestNeedsWordOfLeader(t *testing.T) {
	done, fails := &metapb.ReplacementProgress{Done: true}, &metapb.ReplacementProgress{Failure: "no archive"}
	for name, c := range map[string]struct {
		leader        uint64 // from the step Prepare on
		prepare, stop *metapb.ReplacementProgress
		want          string
	}{
		"silent":               {2, done, nil, "failed []"},
		"left out, and silent": {2, fails, nil, "failed []"},
		"left out, unarchived": {2, fails, fails, "failed [] n2: no archive"},
		"left out, archived":   {2, fails, done, "done [1 3 4]"},
		"without a successor":  {1, nil, nil, "done [2 3 4]"},
	} {
		got := drive(t, restore, map[string]string{"latest": "true"}, func(r *metapb.Replacement, f Facts, a *Answer) {
			switch {
			case a.Replica.ReplicaId != c.leader:
			case r.Step == Prepare:
				f.Descriptor.ShardLeader.ReplicaId, a.Progress = c.leader, c.prepare
			case r.Step == Stop:
				a.Progress = c.stop
			}
		})
		if !strings.HasPrefix(got, c.want) {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func (s story) run(t *testing.T) string {
	return drive(t, s.kind, nil /* options */, func(r *metapb.Replacement, _ Facts, a *Answer) {
		if r.Step == s.step && slices.Contains(s.replicas, a.Replica.ReplicaId) {
			a.Progress = s.answer
		}
	})
}

// drive runs an operation, and lets edit change each answer.
// It returns the final state, the replicas that have switched to prepared data, and the outcome.
func drive(
	t *testing.T, kind string, options map[string]string, edit func(*metapb.Replacement, Facts, *Answer),
) string {
	d := desctest.InSyncShard("out out out observer", 6)
	d.Shard.Acks = metapb.ShardAcks_SHARD_ACKS_MAJORITY
	op, err := Start(d, kind, options, 0)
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
			edit(r, f, &a)
			f.Answers = append(f.Answers, a)
		}
		op = cmp.Or(driver.Next(op, f), op)
	}
	if desc.IsStopped(d) {
		t.Errorf("the shard is still stopped after %v", op)
	}
	return fmt.Sprintf("%s %v %s", operation.State(op.State), d.Shard.Lineage.GetPrepared(), op.Outcome)
}
