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

func TestPlacementOrder(t *testing.T) {
	// The number of copies comes first.
	for text, want := range map[string]string{
		"3 a a b c":       "[n1 n3 n4 n2]",
		"3 a a b b c c":   "[n1 n3 n5 n2 n4 n6]",
		"3 a a a":         "[n1 n2 n3]",
		"3 a! a b c":      "[n2 n3 n4]",
		"3 a! b c":        "[n1 n2 n3]",
		"3 a! b! c a":     "[n1 n3 n4]",
		"3 a- b c":        "[n2 n3]",
		"3 a- b- c-":      "[n1 n2 n3]",
		"1 a! b c!":       "[n2]",
		"5 a! a! a a a a": "[n1 n3 n4 n5 n6]",
	} {
		nodes := parseNodes(text[1:])
		if got := fmt.Sprint(placementOrder(withAgent(nodes, "orders"), int(text[0]-'0'))); got != want {
			t.Errorf("%s: got %s, want %s", text, got, want)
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
		want                      string // the nodes of the copies and of the witnesses, or a part of the error
	}{
		{nodes: "a b c-", copies: 2, want: "[n1 n2] [n3]"},
		{nodes: "a b c", copies: 2, want: "[n2 n3] [n1]"},
		{nodes: "a b c", copies: 2, witnessZone: "b", want: "[n1 n3] [n2]"},
		{nodes: "a- a b c- c-", copies: 2, want: "[n2 n3] [n4 n5]"},
		{nodes: "a b b a c-", copies: 2, want: "[n1 n2 n4 n3] [n5]"},
		{nodes: "a a b b c", copies: 4, want: "[n1 n3 n2 n4] [n5]"},
		{nodes: "d a b d- c-", copies: 2, observerZone: "d", want: "[n2 n3] [n5]"},
		{nodes: "a b a-", copies: 2, want: "a witness on n3 would share zone=a with a copy on n1"},
		{nodes: "a b a-", copies: 2, witnessZone: "a", want: "[n1 n2] [n3]"},
		{nodes: "a b b", copies: 2, want: "would share zone=b"},
		{nodes: "a b b", copies: 2, witnessZone: "b", want: "[n1 n3] [n2]"},
		{nodes: "a b b a-", copies: 2, want: "would share zone="},
		{nodes: "a b", copies: 2, want: "need 3 nodes"},
	} {
		req := &clusterpb.CreateKeyspaceRequest{Name: "orders", ShardGroup: &metapb.ShardGroup{}}
		l, err := planLayout(req, &metapb.PlacementPolicy{
			Replicas:            c.copies,
			Witnesses:           1,
			WitnessConstraints:  in(c.witnessZone),
			Observers:           1,
			ObserverConstraints: in(c.observerZone),
		}, parseNodes(c.nodes), nil /* down */)
		if got := fmt.Sprint(l.copyNodes, l.witnessNodes, err); !strings.Contains(got, c.want) {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}
