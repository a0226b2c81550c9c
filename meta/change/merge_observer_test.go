package change_test

import (
	"testing"

	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
)

func TestObserverAllowsMergeButIsNoPartOfMajority(t *testing.T) {
	d := parse(t, "r4 default [a, z) gen 3: 1@n1 2@n2 3@n3 4@n4(learner) next 5")
	d.Replicas[3].Kind = desc.Observer
	left, right, _ := desc.Split(d, []byte("m"), 5)
	if err := desc.Mergeable(left, right); err != nil {
		t.Errorf("ranges with the same observer: got %v, want them to be mergeable", err)
	}
	left.Absorbing = right.RangeId
	if c := change.FinishMerge(left).Next().Confirm; len(c.Nodes) != 3 || c.Need != 2 {
		t.Errorf("got %d confirmations out of %v, want 2 of the 3 voters", c.Need, c.Nodes)
	}
}
