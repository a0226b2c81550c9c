package operations

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/node/sysrecords"
)

// shardWorld has four nodes, in the zones z1, z2, z3 and z1, and the shards orders/0 and orders/1 on the first three.
func shardWorld(t *testing.T) *world {
	w := newWorld(t, 4, "r1 ks1 [-∞, +∞) gen 1: 1@n1 2@n2 3@n3 4@n4 next 5",
		"r2 ks2 [-∞, +∞) gen 1: 1@n1 2@n2 3@n3 4@n4 next 5",
		"r100 ks100 [-∞, k) gen 1: 1@n1 2@n2 3@n3 next 4", "r101 ks100 [k, +∞) gen 1: 1@n1 2@n2 3@n3 next 4")
	w.set(sysrecords.KeyspaceKey("shards"), &metapb.KeyspaceRecord{
		KeyspaceId: 100,
		Name:       "orders",
		First:      &metapb.RangeDescriptor{RangeId: 100},
		ShardGroup: &metapb.ShardGroup{Shards: 2},
	})
	w.set(sysrecords.PolicyKey(0), &metapb.PolicyRecord{Cluster: &metapb.ClusterPolicy{NoBalance: true}})
	return w
}

func record(t *testing.T, generation uint64, assignment string) *metapb.PolicyRecord {
	p := &metapb.PolicyRecord{Generation: generation}
	if err := policy.Set(p, assignment); err != nil {
		t.Fatal(err)
	}
	return p
}

// whatIf returns the answer as text.
func whatIf(t *testing.T, m *Manager, req *clusterpb.WhatIfRequest) string {
	resp, err := m.WhatIf(t.Context(), req)
	if err != nil {
		return err.Error()
	}
	var parts []string
	for _, r := range resp.Ranges {
		if r.Keyspace != "orders" {
			continue
		}
		parts = append(parts, strings.TrimSpace(fmt.Sprintf("r%d +%v -%v unavailable=%v %s",
			r.RangeId, r.Adds, r.Removes, r.Unavailable, r.Blocked)))
	}
	for _, r := range resp.Explanation.GetSieve() {
		if len(r.Excluded) > 0 {
			parts = append(parts, fmt.Sprintf("%s%s %v", r.Name, r.Constraint, r.Excluded))
		}
	}
	if resp.Explanation.GetStuck() {
		parts = append(parts, "stuck")
	}
	return strings.Join(parts, "; ")
}

func TestWhatIf(t *testing.T) {
	m, one := shardWorld(t).manager(false), new(uint32(1))
	pinned := record(t, 0, "constraints=+zone=z2:1").Placement
	for _, c := range []struct {
		req  *clusterpb.WhatIfRequest
		want string // a prefix
	}{
		{&clusterpb.WhatIfRequest{Stopped: []uint64{1}},
			"r100 +[4] -[1] unavailable=false; r101 +[4] -[1] unavailable=false"},
		{&clusterpb.WhatIfRequest{Stopped: []uint64{1, 2}}, "r100 +[] -[] unavailable=true"},
		{&clusterpb.WhatIfRequest{Stopped: []uint64{9}}, "unknown node n9"},
		{&clusterpb.WhatIfRequest{Decommissioned: []uint64{2}, Keyspace: "orders", Shard: one, Placement: pinned},
			"r101 +[] -[] unavailable=false waiting because constraints exclude every node that could take a replica; r100 +[4] -[2] unavailable=false"},
		{&clusterpb.WhatIfRequest{
			Decommissioned: []uint64{2},
			Keyspace:       "orders",
			Shard:          one,
			Placement:      pinned,
			RangeId:        101,
		},
			"free [1 2 3]; constraint+zone=z2:1 [4]; stuck"},
		{&clusterpb.WhatIfRequest{RangeId: 101, FromNode: 2}, "free [1 2 3]; diversity [4]"},
	} {
		if got := whatIf(t, m, c.req); !strings.HasPrefix(got, c.want) {
			t.Errorf("%v:\ngot  %s\nwant %s", c.req, got, c.want)
		}
	}
}

func TestShardPolicyAppliesToOneShard(t *testing.T) {
	w := shardWorld(t)
	m := w.manager(false)
	set := func(shard *uint32, generation uint64, assignment string) error {
		_, _, err := m.SetPolicy(t.Context(), &clusterpb.SetPolicyRequest{
			Keyspace: "orders",
			Shard:    shard,
			Policy:   record(t, generation, assignment),
		})
		return err
	}
	one := new(uint32(1))
	expectRefused(t, set(one, 0, "constraints=+zone=mars"), base.RefusedState, "cannot satisfy")
	expectRefused(t, set(one, 0, "replicas=5"), base.RefusedMalformed, "same number of replicas")
	if err := set(new(uint32(2)), 0, "constraints=+zone=z1:2"); err == nil ||
		!strings.Contains(err.Error(), "no shard orders/2") {
		t.Errorf("unknown shard: got error %v", err)
	}
	if err := errors.Join(set(one, 0, "constraints=+zone=z1:2"), set(nil, 1, "leaders=+zone=z1")); err != nil {
		t.Fatal(err)
	}
	expectRefused(t, set(nil, 2, "replicas=1"), base.RefusedState, "exceeds the 1 replicas")
	stored, effective, err := m.Policy(t.Context(), &clusterpb.GetPolicyRequest{Keyspace: "orders", Shard: one})
	const want = "constraints=+zone=z1:2; replicas=3 constraints=+zone=z1:2 leaders=+zone=z1 failover_after=1.5s"
	if got := describe(stored) + "; " + describe(effective); err != nil || got != want {
		t.Errorf("got %q, %v; want %q", got, err, want)
	}
	moves := func() string { return whatIf(t, m, &clusterpb.WhatIfRequest{}) }
	if got := moves(); !strings.Contains(got, "r101 +[4]") || strings.Contains(got, "r100 +[4]") {
		t.Errorf("got %s, want a move of only r101 to n4", got)
	}
	if err := set(one, 2, "constraints=default"); err != nil || strings.Contains(moves(), "+[4]") {
		t.Errorf("after a reset: got %s, %v; want no move", moves(), err)
	}
}

// The value of the constraint looks like the id of the keyspace, and must stay as it is.
func TestRefusalsNameTheKeyspace(t *testing.T) {
	w := shardWorld(t)
	m := w.manager(false)
	req := &clusterpb.WhatIfRequest{Keyspace: "orders", Placement: record(t, 0, "constraints=+rack=ks100:4").Placement}
	if got, want := whatIf(t, m, req), "keyspace orders: constraint +rack=ks100:4"; !strings.HasPrefix(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	c := &cluster{names: map[base.KeyspaceID]string{100: "orders"}}
	err := c.refuseFindings("cannot", []allocator.Finding{{Keyspace: 100, What: "needs +rack=ks100"}})
	expectRefused(t, err, base.RefusedState, "keyspace orders needs +rack=ks100")
}

// Like the scheduler, a forecast treats a range as able to split once the conversion of its keyspace has finished.
func TestForecastKnowsConvertedRanges(t *testing.T) {
	for number := range metapb.Conversion_name {
		d := &metapb.RangeDescriptor{RangeId: 100, Conversion: metapb.Conversion(number)}
		c := &cluster{ranges: []rangeState{{RangeDescriptor: d}}}
		r, _ := c.assume(assumptions{WhatIfRequest: &clusterpb.WhatIfRequest{}}, allocator.Policy{}, nil).Range(100)
		if want := d.Conversion == metapb.Conversion_CONVERSION_FINISHED; r.Converted != want {
			t.Errorf("%s: got Converted %t, want %t", d.Conversion, r.Converted, want)
		}
	}
}
