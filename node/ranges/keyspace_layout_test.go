package ranges

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// parseNodes returns a node for each word: its zone, with ! if it is cordoned, and with - if it has no agent.
func parseNodes(text string) []*metapb.NodeRecord {
	var nodes []*metapb.NodeRecord
	for i, word := range strings.Fields(text) {
		r := &metapb.NodeRecord{
			NodeId:   uint64(i + 1),
			Locality: []*metapb.LocalityTier{{Key: "zone", Value: word[:1]}},
			Cordoned: word[1:] == "!",
		}
		if word[1:] != "-" {
			r.Agents = []*metapb.StorageAgent{{Group: "orders"}}
		}
		nodes = append(nodes, r)
	}
	return nodes
}

// layoutOf returns the sets of a group, or the error.
func layoutOf(shards uint32, p *metapb.PlacementPolicy, facts layoutFacts) string {
	group := &metapb.ShardGroup{Shards: shards}
	req := &clusterpb.CreateKeyspaceRequest{Name: "orders", ShardGroup: group, Placement: p}
	l, err := planLayout(req, facts)
	if err != nil {
		return err.Error()
	}
	return fmt.Sprint(l.sets)
}

// Four voters in three zones would not survive the loss of the zone that has two of them.
func TestOwnersStartWithoutFourthVoter(t *testing.T) {
	req := &clusterpb.CreateKeyspaceRequest{Name: "jobs", ShardGroup: &metapb.ShardGroup{Dataless: true}}
	var nodes []*metapb.NodeRecord
	for i, want := range []int{1, 2, 3, 3, 5, 5} {
		nodes = append(nodes, &metapb.NodeRecord{NodeId: uint64(i + 1)})
		l, err := planLayout(req, layoutFacts{up: nodes})
		if err != nil || l.copies != want {
			t.Errorf("%d nodes: got %d voters and error %v, want %d voters", len(nodes), l.copies, err, want)
		}
	}
}

func TestLayoutPrefersUsableNodes(t *testing.T) {
	// The number of copies comes first.
	for text, want := range map[string]string{
		"3 a a b c":       "[[n1 n3 n4]]",
		"3 a a a":         "[[n1 n2 n3]]",
		"3 a! a b c":      "[[n2 n3 n4]]",
		"3 a! b c":        "[[n1 n2 n3]]",
		"3 a! b! c a":     "[[n2 n3 n4]]",
		"3 a- b c":        "2 nodes are eligible and 2 are running",
		"3 a- b- c-":      "[[n1 n2 n3]]",
		"1 a! b c!":       "[[n2]]",
		"5 a! a! a a a a": "[[n1 n3 n4 n5 n6]]",
	} {
		p := &metapb.PlacementPolicy{Replicas: uint32(text[0] - '0')}
		if got := layoutOf(1, p, layoutFacts{up: parseNodes(text[1:])}); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", text, got, want)
		}
	}
}

func TestLayoutAvoidsFullDisksAndDeadDatabases(t *testing.T) {
	dead := []*metapb.Condition{{Kind: "exited", Effect: metapb.Effect_EFFECT_DOWN}}
	full := &metapb.Pool{Capacity: 100, Used: 99}
	data := map[string]*metapb.Pool{"data": full}
	for name, load := range map[string]*metapb.NodeLoad{
		"full disk":     {Store: full},
		"full database": {Storages: []*metapb.StorageVitals{{Group: "orders", Pools: data}}},
		"dead database": {Storages: []*metapb.StorageVitals{{Group: "orders", Conditions: dead}}},
	} {
		facts := layoutFacts{up: parseNodes("a a b c"), health: []*metapb.NodeHealth{{NodeId: 1, Load: load}}}
		if got, want := layoutOf(3, nil, facts), "[[n2 n3 n4] [n3 n2 n4] [n4 n2 n3]]"; got != want {
			t.Errorf("%s on n1: got %s, want %s", name, got, want)
		}
	}
}

func TestLayoutSeparatesRoles(t *testing.T) {
	in := func(zone string) []*metapb.Constraint {
		if zone == "" {
			return nil
		}
		return []*metapb.Constraint{{Kind: metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED, Key: "zone", Value: zone}}
	}
	for _, c := range []struct {
		nodes                     string
		copies                    uint32
		witnessZone, observerZone string
		want                      string // the sets of two shards, each with its witness last, or a part of the error
	}{
		{nodes: "a b c-", copies: 2, want: "[[n1 n2 n3] [n2 n1 n3]]"},
		{nodes: "a b c", copies: 2, want: "[[n1 n2 n3] [n2 n1 n3]]"},
		{nodes: "a b c", copies: 2, witnessZone: "b", want: "[[n1 n3 n2] [n3 n1 n2]]"},
		{nodes: "a- a b c- c-", copies: 2, want: "[[n2 n3 n4] [n3 n2 n5]]"},
		{nodes: "a b b a c-", copies: 2, want: "[[n1 n2 n5] [n3 n4 n5]]"},
		{nodes: "a a b b c", copies: 4, want: "[[n1 n3 n4 n2 n5] [n2 n3 n4 n1 n5]]"},
		{nodes: "a b a- c!", copies: 2, want: "[[n1 n2 n4] [n2 n1 n4]]"},
		{nodes: "d a b d- c-", copies: 2, observerZone: "d", want: "[[n2 n3 n5] [n3 n2 n5]]"},
		{nodes: "a b a-", copies: 2, want: "a witness on n3 would share zone=a with a copy on n1"},
		{nodes: "a b a-", copies: 2, witnessZone: "a", want: "[[n1 n2 n3] [n2 n1 n3]]"},
		{nodes: "a b b", copies: 2, want: "would share zone=b"},
		{nodes: "a b b", copies: 2, witnessZone: "b", want: "[[n1 n2 n3] [n2 n1 n3]]"},
		{nodes: "a b b a-", copies: 2, want: "would share zone="},
		{nodes: "a b c", copies: 2, witnessZone: "d", want: "need 3 nodes"},
		{nodes: "a b", copies: 2, want: "need 3 nodes"},
	} {
		p := &metapb.PlacementPolicy{Replicas: c.copies, Witnesses: 1, WitnessConstraints: in(c.witnessZone)}
		if c.observerZone != "" {
			p.Observers, p.ObserverConstraints = 1, in(c.observerZone)
		}
		if got := layoutOf(2, p, layoutFacts{up: parseNodes(c.nodes)}); !strings.Contains(got, c.want) {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}
