package contract_test

import (
	"context"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/shard"
)

// checker is a storage whose Check a test can fail. Its Status shows nothing of that fault.
type checker struct{ *faulty }

func (c checker) Check(ctx context.Context, _ shard.ID) (shard.Conditions, error) {
	if err := c.call(ctx, "Check", func() error { return nil }); err != nil {
		return shard.Conditions{{Kind: "test", Text: err.Error(), Effect: shard.Unfit}}, nil
	}
	return nil, nil
}

func TestHandOverChecksItsSuccessor(t *testing.T) {
	d := startWrapped(t, 3, func(f *faulty) shard.Storage { return checker{f} })
	d.fill(client.ShardGroupOptions{})
	_, followers, _ := d.roles()
	d.storages[followers[0]].fail("Check", "an extension is missing")
	req := &clusterpb.TransferRangeRequest{RangeId: d.shard().RangeId, ToNode: followers[0].id}
	if _, err := d.admin().TransferRange(d.ctx, req); err == nil || !strings.Contains(err.Error(), "extension") {
		t.Fatalf("transfer to the unfit copy: got error %v, want the result of its check", err)
	}
	isUnfit := func() bool { return d.hasCondition(followers[0], metapb.Effect_EFFECT_UNFIT, "extension") }
	d.await("the status shows the finding", isUnfit)
	d.transfer(followers[1])
	d.expect("first")
	d.storages[followers[0]].with(func(f *faults) { f.before = nil })
	d.await("a later check ends the finding", func() bool { return !isUnfit() })
}

func TestCopyThatRefusesToFollowIsDown(t *testing.T) {
	d := newDatabase(t, 3, client.ShardGroupOptions{})
	_, followers, _ := d.roles()
	isDown := func() bool { return d.hasCondition(followers[0], metapb.Effect_EFFECT_DOWN, "tablespace is missing") }
	d.storages[followers[0]].fail("Follow", "tablespace is missing")
	d.transfer(followers[1])
	d.await("the copy is down", isDown)
	d.storages[followers[0]].with(func(f *faults) { f.before = nil })
	d.await("the copy is no longer down", func() bool { return !isDown() })
}

// hasCondition reports whether the status shows a condition with an effect and a text for the copy on a node.
func (d *database) hasCondition(n *node, effect metapb.Effect, text string) bool {
	st, _ := d.admin().Status(d.ctx, &clusterpb.StatusRequest{Ranges: true})
	var conditions []*metapb.Condition
	for _, r := range st.GetRanges() {
		for _, replica := range r.Replicas {
			if replica.Node == n.id {
				conditions = append(conditions, replica.Conditions...)
			}
		}
	}
	return slices.ContainsFunc(conditions, func(c *metapb.Condition) bool {
		return c.Effect == effect && strings.Contains(c.Text, text)
	})
}
