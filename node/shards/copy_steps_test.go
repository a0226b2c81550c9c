package shards

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

func TestOutdatedCopyStopsServing(t *testing.T) {
	observer := &changeCounter{}
	h := &host{ctx: t.Context(), observer: observer}
	c := newLocalCopy(h, newRegistry(h, nil /* newCopy */), &metapb.ShardCopy{KeyspaceId: 100})
	c.group = &localGroup{}
	c.removed = true
	c.setServing(&servingRight{epoch: 1, term: 1})
	if _, err := c.step(); err != nil || c.serving.Load() != nil {
		t.Errorf("got the right %v, error %v; want neither", c.serving.Load(), err)
	}
	if observer.changes != 2 {
		t.Errorf("the observer has learned of %d changes, want the start and the end of the right", observer.changes)
	}
}

type changeCounter struct {
	Observer
	changes int
}

func (c *changeCounter) OnShardChanged(base.RangeID) { c.changes++ }

// After a switch, the replica's loop reports the stop for a little longer. A transfer that this cancels ends without an
// error, so the copy would repeat it in a busy loop.
func TestOnlyLaterStopInterruptsStep(t *testing.T) {
	for generation, want := range map[uint64]bool{4: false, 6: true} {
		cancelled := false
		c := &copyState{generation: 5, action: leadership.Transfer, cancel: func() { cancelled = true }}
		stopped := &metapb.ShardSettings{Replacement: &metapb.ReplacementMark{Id: 1, State: desc.Stopped}}
		(&replacer{copy: c}).interruptIfStopped(&metapb.RangeDescriptor{Generation: generation, Shard: stopped})
		if cancelled != want {
			t.Errorf("a stop at generation %d, and a step at 5: got cancelled=%t, want %t", generation, cancelled, want)
		}
	}
}
