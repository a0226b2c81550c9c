package rollout_test

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/rollout"
)

func startLarge(t testing.TB) (*world, *metapb.Operation) {
	w := newWorld(1, 1000)
	op, err := w.start(&metapb.Rollout{Kind: metapb.RolloutKind_ROLLOUT_KIND_CONFIG, Document: "storage", To: 2,
		Policy: &metapb.RolloutPolicy{SettleMillis: 2000, BakeMillis: 3000, Checks: []string{"ping"}}})
	if err != nil {
		t.Fatal(err)
	}
	return w, op
}

// A rollout writes its record four times for each batch and once at the end, and never while it waits.
func TestWritesOfThousandNodes(t *testing.T) {
	w, op := startLarge(t)
	const batches = 1 + 3*4 // the canary, then zones of 333 nodes in batches of up to 100
	if got := len(rollout.Plan(w.sys, op, w.survey(true))); got != batches {
		t.Errorf("got a plan of %d batches, want %d", got, batches)
	}
	w.run(10 * time.Second)
	before := w.sys.Revision
	w.run(30 * time.Second)
	if w.steps != 3 || w.sys.Revision != before {
		t.Errorf("while the canary waits for its check: got %d steps and %d more writes, want 3 and 0",
			w.steps, w.sys.Revision-before)
	}
	w.check = &metapb.CheckResult{Answered: true}
	w.finish(time.Hour)
	w.checkEnd()
	if w.violation != "" || w.steps != 4*batches+1 || w.sys.Documents[0].Stable != 2 {
		t.Errorf("got %d steps, want %d and a stable v2\n%s", w.steps, 4*batches+1, &w.log)
	}
}

// BenchmarkThousandNodes measures the driver in each phase of the first full batch.
func BenchmarkThousandNodes(b *testing.B) {
	w, _ := startLarge(b)
	w.check = &metapb.CheckResult{Answered: true}
	for steps, name := range []string{"reserve", "tell", "await", "judge"} {
		for w.steps < 4+steps {
			w.run(time.Second)
		}
		d := w.leader()
		for range 10 { // the driver hears from all nodes, but its decision is not committed
			w.now = w.in(1)
			d.SetState(w.now, w.sys)
			for _, n := range w.nodes {
				n.tick()
			}
			w.deliver()
			w.deliver()
		}
		survey := w.survey(true)
		b.Run("Step/"+name, func(b *testing.B) {
			for b.Loop() {
				d.SetState(w.now, w.sys)
				d.Step(w.now, 0, survey)
			}
		})
	}
	b.Run("OnHeartbeat", func(b *testing.B) {
		for i := 0; b.Loop(); i++ {
			w.leader().OnHeartbeat(w.now, w.nodes[i%len(w.nodes)].heartbeat())
		}
	})
}
