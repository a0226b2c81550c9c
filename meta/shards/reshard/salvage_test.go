package reshard

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
)

func TestPlanSalvage(t *testing.T) {
	kept := func(name, start, end string, generation uint64) KeptCopy {
		claim := &metapb.ShardCopy{KeyspaceId: 9, Start: []byte(start), End: []byte(end), Generation: generation}
		at := &metapb.ShardPosition{Epoch: generation, Offset: 100}
		return KeptCopy{name, &kvpb.KeptCopy{Claim: claim, Position: at}}
	}
	foreign := kept("foreign", "", "", 5)
	foreign.Claim.KeyspaceId = 8
	d := &metapb.RangeDescriptor{KeyspaceId: 9, Start: []byte("c"), End: []byte("t"), Generation: 30}
	for _, c := range []struct {
		name string
		kept []KeptCopy
		want string
	}{
		{"one ancestor", []KeptCopy{kept("a", "", "", 1)}, "a[c,t) at 1:100"},
		{"the newest one wins", []KeptCopy{kept("a", "", "", 1), kept("b", "b", "", 2)}, "b[c,t) at 2:100"},
		{"sources of a merge", []KeptCopy{kept("a", "", "m", 1), kept("b", "m", "", 2)}, "a[c,m) b[m,t) at 0:7"},
		{"a newer part", []KeptCopy{kept("a", "", "", 1), kept("b", "f", "m", 2)}, "a[c,f) b[f,m) a[m,t) at 0:7"},
		{"only a part", []KeptCopy{kept("a", "m", "", 1)}, "a[m,t) at 0:7"},
		{"other keys", []KeptCopy{kept("a", "", "c", 1), kept("b", "t", "", 1)}, "at 0:7"},
		{"another group, or a later shard", []KeptCopy{foreign, kept("b", "", "", 31)}, "at 0:7"},
	} {
		spans, at := PlanSalvage(d, 7 /* node */, c.kept)
		var got strings.Builder
		for _, s := range spans {
			fmt.Fprintf(&got, "%s[%s,%s) ", s.From.Name, s.Start, s.End)
		}
		fmt.Fprintf(&got, "at %d:%d", at.Epoch, at.Offset)
		if got.String() != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got.String(), c.want)
		}
	}
}
