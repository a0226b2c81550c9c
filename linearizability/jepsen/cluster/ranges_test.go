package cluster

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// coverageError describes gaps and overlaps of ranges.
func TestCoverageError(t *testing.T) {
	r := func(keyspace, id uint64, start, end string) *clusterpb.IndexedRange {
		return &clusterpb.IndexedRange{
			Keyspace: "k",
			Descriptor_: &metapb.RangeDescriptor{
				RangeId:    id,
				KeyspaceId: keyspace,
				Start:      []byte(start),
				End:        []byte(end),
			},
		}
	}
	for _, c := range []struct {
		name string
		all  []*clusterpb.IndexedRange
		want string
	}{
		{"unsorted", []*clusterpb.IndexedRange{r(5, 2, "m", ""), r(4, 1, "", ""), r(5, 3, "", "c"), r(5, 4, "c", "m")},
			""},
		{"gap", []*clusterpb.IndexedRange{r(5, 2, "", "c"), r(5, 3, "m", "")}, "before range 3"},
		{"overlap", []*clusterpb.IndexedRange{r(5, 2, "", "n"), r(5, 3, "m", "")}, "before range 3"},
		{"duplicate", []*clusterpb.IndexedRange{r(5, 2, "", ""), r(5, 3, "", "")}, "before range 3"},
		{"no start", []*clusterpb.IndexedRange{r(4, 1, "", ""), r(5, 2, "a", "")}, "before range 2"},
		{"no end", []*clusterpb.IndexedRange{r(4, 1, "", "z"), r(5, 2, "", "")}, "after range 1"},
		{"no ranges", nil, "no ranges"},
	} {
		err := coverageError(c.all)
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", c.name, err, c.want)
		}
	}
}
