package store

import (
	"testing"

	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

func TestConfirmationCountsOnlyForTheReplicaThatWasCompared(t *testing.T) {
	for name, c := range map[string]struct {
		meanwhile       func(*splitNode)
		wantUnconfirmed bool
	}{
		"no change": {func(*splitNode) {}, false},
		"split":     {(*splitNode).split, true},
		"snapshot":  {func(n *splitNode) { must(n.t, n.store.load(leftRange)) }, true},
	} {
		t.Run(name, func(t *testing.T) {
			n := newSplitNode(t, func(w engine.Writer) { must(t, w.Set(keys.RaftUnconfirmed(leftRange), nil)) })
			confirmation := n.store.BeginConfirmation(n.store.View(leftRange).Descriptor)
			c.meanwhile(n)
			must(t, confirmation.Commit())
			if got := n.store.Unconfirmed(leftRange); got != c.wantUnconfirmed {
				t.Errorf("Unconfirmed() = %t, want %t", got, c.wantUnconfirmed)
			}
		})
	}
}
