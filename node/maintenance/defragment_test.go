package maintenance

import (
	"context"
	"testing"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

// countingEngine counts the versions that a compaction of the engine has to keep.
type countingEngine struct {
	engine.Engine
	kept int
}

func (e *countingEngine) Compact(_ context.Context, s engine.Span) error {
	it, err := e.NewIter(engine.IterOptions{Lower: s.Start, Upper: s.End})
	if err != nil {
		return err
	}
	defer it.Close()
	e.kept = 0
	for ok := it.First(); ok; ok = it.Next() {
		e.kept++
	}
	return nil
}

// Operators defragment right after they compact, while the store still removes the old versions in the background.
func TestDefragmentWaitsForCompaction(t *testing.T) {
	c := newCluster(t, 1)
	eng := &countingEngine{Engine: c.Nodes[1].Engine}
	m := &Maintenance{cfg: Config{Engine: eng}, Replicas: c.replicas[1]}
	for range 10 { // the later rounds exhaust the burst of the compactor's rate limit
		c.fill()
		c.compact(base.KeyspaceDefault, c.put(base.KeyspaceDefault, "k0", "last"))
		must(t, m.Defragment(c.Context(), base.KeyspaceDefault))
		if eng.kept != 7 {
			t.Fatalf("defragmentation kept %d versions, want the latest of each of 7 keys", eng.kept)
		}
	}
}
