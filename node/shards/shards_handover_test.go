package shards

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

func TestRestartSuccessors(t *testing.T) {
	able := []*metapb.Replica{{NodeId: 1}, {NodeId: 2}}
	for name, c := range map[string]struct {
		others    int
		preferred uint64
		want      []*metapb.Replica
	}{
		"one has the version":  {2, 2, able[1:]},
		"none has the version": {2, 0, able},
		"a voter is behind":    {3, 2, nil},
	} {
		if got := restartSuccessors(able, c.others, func(node uint64) bool {
			return node == c.preferred
		}); !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
