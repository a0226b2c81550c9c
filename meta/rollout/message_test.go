package rollout_test

import (
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/rollout"
)

// Tests of single messages that arrive at the worst moment. Random runs seldom produce them.

func TestNodeObeysOnlyCurrentTargets(t *testing.T) {
	restart := func(revision int64, incarnation uint64) *metapb.Targets {
		return &metapb.Targets{Revision: revision, Restart: &metapb.RestartTarget{Incarnation: incarnation}}
	}
	n := rollout.NewNode(2)
	for _, c := range []struct {
		name    string
		targets *metapb.Targets
		age     time.Duration
		want    rollout.RestartStep
	}{
		{"for the previous start", restart(5, 1), 0, rollout.NoStep},
		{"from an older revision", restart(4, 2), 0, rollout.NoStep},
		{"in a late answer", restart(5, 2), 3 * time.Second, rollout.NoStep},
		{"in time", restart(5, 2), time.Second, rollout.HandOver},
		{"repeated", restart(5, 2), 0, rollout.NoStep},
	} {
		now := base.Instant(time.Minute)
		n.Accept(c.targets, now.Add(-c.age))
		if got, _ := n.NextRestartStep(now); got != c.want {
			t.Errorf("restart %s: got step %d, want %d", c.name, got, c.want)
		}
	}
}

func TestNodeStopsOnlyWithRecentPermitAndHandOver(t *testing.T) {
	permit := &metapb.Targets{Restart: &metapb.RestartTarget{Incarnation: 1}}
	n := rollout.NewNode(1)
	var now base.Instant
	want := func(step rollout.RestartStep, when string) {
		t.Helper()
		if got, _ := n.NextRestartStep(now); got != step {
			t.Fatalf("%s: got step %d, want %d", when, got, step)
		}
	}
	n.Accept(permit, now)
	want(rollout.HandOver, "with the first permit")

	now = now.Add(time.Minute)
	n.OnHandedOver(now)
	want(rollout.NoStep, "with an expired permit")

	now = now.Add(time.Minute)
	n.Accept(permit, now)
	want(rollout.HandOver, "long after the hand-over")

	n.Accept(&metapb.Targets{}, now)
	n.OnHandedOver(now)
	want(rollout.NoStep, "with a withdrawn permit")

	now = now.Add(5 * time.Second)
	n.Accept(permit, now)
	want(rollout.Stop, "with a permit soon after the hand-over")
	want(rollout.NoStep, "while it stops")
}

func TestNodeRepeatsFailedHandOverAfterGrowingPause(t *testing.T) {
	permit := &metapb.Targets{Restart: &metapb.RestartTarget{OpId: 1, Incarnation: 1}}
	n := rollout.NewNode(1)
	var now base.Instant
	wantAfter := func(pause time.Duration, step rollout.RestartStep, when string) {
		t.Helper()
		now = now.Add(pause)
		n.Accept(permit, now)
		if got, _ := n.NextRestartStep(now); got != step {
			t.Fatalf("%s: got step %d, want %d", when, got, step)
		}
	}
	wantAfter(0, rollout.HandOver, "with the first permit")
	n.OnRestartPostponed(now, "stuck")
	wantAfter(0, rollout.NoStep, "just after a failure")
	wantAfter(time.Second, rollout.HandOver, "after the first pause")
	if n.HandingOver() || n.RestartObstacle() != "stuck" {
		t.Errorf("in a repetition, got progress %t and obstacle %q", n.HandingOver(), n.RestartObstacle())
	}

	n.OnRestartPostponed(now, "stuck")
	wantAfter(time.Second, rollout.NoStep, "in the second pause")
	permit = &metapb.Targets{Restart: &metapb.RestartTarget{OpId: 2, Incarnation: 1}}
	wantAfter(0, rollout.HandOver, "in another operation")
	if !n.HandingOver() || n.RestartObstacle() != "" {
		t.Errorf("in another operation, got progress %t and obstacle %q", n.HandingOver(), n.RestartObstacle())
	}
}

// play carries out actions of a story, each a verb and its arguments.
func play(t *testing.T, w *world, actions ...[2]string) {
	t.Helper()
	for _, a := range actions {
		if err := w.act(a[0], a[1]); err != nil || w.violation != "" {
			t.Fatalf("%v: %v\n%s", a, err, &w.log)
		}
	}
}

// The canary's last report shows the stable version, but only because it was sent before the new version arrived.
func TestOldReportDoesNotConfirmRollback(t *testing.T) {
	w := newWorld(1, 3)
	play(t, w, [2]string{"config", `document:"storage" to:2`},
		[2]string{"until", "changing n1"}, [2]string{"run", "2s"})
	n := w.node(1)
	play(t, w, [2]string{"mute", "n1"}, [2]string{"cancel", "1"}, [2]string{"run", "1s"})
	h := n.heartbeat()
	h.Report.Revision, h.Report.Documents = 1, []*metapb.DocumentStatus{{Name: "storage", Version: 1}}
	w.leader().OnHeartbeat(w.now, h)
	play(t, w, [2]string{"run", "3s"})
	if len(w.sys.Operations[0].Nodes) == 0 {
		t.Errorf("n1 was released\n%s", &w.log)
	}
}

// A node without shards is a poor canary: it has the database's agent, but runs nothing that could refuse a version.
func TestCanaryHasShards(t *testing.T) {
	w := newWorld(1, 4)
	w.holders = []uint64{2, 3, 4}
	play(t, w, [2]string{"config", `document:"storage" to:2`}, [2]string{"until", "reserved n"})
	if got := w.sys.Operations[0].Nodes; len(got) != 1 || got[0] != 2 {
		t.Errorf("got canary %v, want n2\n%s", got, &w.log)
	}
}

// A node that has just started cannot tell old targets from new ones.
func TestDeposedDriverGivesNewStartNoTargets(t *testing.T) {
	w := newWorld(1, 3)
	play(t, w, [2]string{"config", `document:"storage" to:2`}, [2]string{"until", "in force on n1"})
	deposed := w.leader()
	play(t, w, [2]string{"failover"}, [2]string{"cancel", "1"}, [2]string{"finish"},
		[2]string{"crash", "n1 1s"}, [2]string{"run", "1s"})
	if got := deposed.OnHeartbeat(w.now, w.node(1).heartbeat()); got != nil {
		t.Errorf("got targets from before the rollback: %v", got)
	}
}

// While the driver was paused between its survey and its step, anything may have happened.
func TestPausedDriverPermitsNoRestart(t *testing.T) {
	w := newWorld(1, 3)
	play(t, w, [2]string{"restart"}, [2]string{"until", "changing n1"}, [2]string{"run", "3s"})
	d, survey := w.leader(), w.survey(true)
	w.now = w.in(60)
	d.Step(w.now, 0, survey)
	if got := d.OnHeartbeat(w.now, w.node(1).heartbeat()).Restart; got != nil {
		t.Errorf("got a restart by a survey that is a minute old: %v", got)
	}
}

// A change of a primary may end all its sessions, so a standby tries it first.
func TestCanaryLeadsNoShard(t *testing.T) {
	for _, command := range [][2]string{{"config", `document:"storage" to:2`}, {"restart"}} {
		w := newWorld(1, 3)
		w.holders, w.primaries = []uint64{1, 2, 3}, []uint64{1}
		play(t, w, command, [2]string{"plan", "1"}, [2]string{"until", "reserved n"})
		got := w.sys.Operations[0].Nodes
		if len(got) != 1 || got[0] != 2 || !strings.Contains(w.log.String(), "canary: n2") {
			t.Errorf("%s: got canary %v, want n2, also in the plan\n%s", command[0], got, &w.log)
		}
	}
}
