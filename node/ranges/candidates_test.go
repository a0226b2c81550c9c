package ranges

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

func TestPlacementOrder(t *testing.T) {
	// Each node is given by its zone, with ! if it is cordoned, and with - if it has no agent. The number of copies
	// comes first.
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
		var nodes []*metapb.NodeRecord
		for i, word := range strings.Fields(text)[1:] {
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
		if got := fmt.Sprint(placementOrder(withAgent(nodes, "orders"), int(text[0]-'0'))); got != want {
			t.Errorf("%s: got %s, want %s", text, got, want)
		}
	}
}
