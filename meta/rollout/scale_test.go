package rollout_test

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/rollout"
)

// A rollout writes its record four times for each batch and once at the end, and never while it waits.
func TestWritesOfThousandNodes(t *testing.T) {
	w := newWorld(1, 1000)
	op, err := w.start(&metapb.Rollout{Kind: metapb.RolloutKind_ROLLOUT_KIND_CONFIG, Document: "storage", To: 2,
		Policy: &metapb.RolloutPolicy{SettleMillis: 2000, BakeMillis: 3000, Checks: []string{"ping"}}})
	if err != nil {
		t.Fatal(err)
	}
	const batches = 1 + 3*4 // the canary, then zones of 333 nodes in batches of up to 100
	if got := len(rollout.Plan(w.sys, op, w.survey(true))); got != batches {
		t.Errorf("got a plan of %d batches, want %d", got, batches)
	}
	w.run(13 * time.Second)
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
