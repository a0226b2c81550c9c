package jepsen

import (
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/workloads"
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

// drawSplitKey returns keys next to recently used ones in the keyspace with many ranges. A split there does not
// separate the keys of a request.
func TestDrawSplitKey(t *testing.T) {
	rec, err := newRecorder(filepath.Join(t.TempDir(), "history"), noClock, nil)
	if err != nil {
		t.Fatal(err)
	}
	spread := Keyspace{ID: 9, Name: ManyRangesKeyspace}
	l := &clientPool{recorder: rec}
	for _, name := range []string{"register", "spread", "spread-append"} {
		k, _ := workloads.Named(name)
		l.workloads = append(l.workloads, newStageWorkload(k, stagePrefix(0)+name+"/", spread))
	}
	rand := base.NewRand(1)
	if key := l.drawSplitKey(spread.ID, rand); key != nil {
		t.Errorf("got split key %q before any request, want none", key)
	}
	rec.invoke(1, base.KeyspaceDefault, &etcdserverpb.RangeRequest{Key: []byte("s000/register/r/0.1")}, false)
	rec.invoke(1, spread.ID, &etcdserverpb.RangeRequest{Key: []byte("s000/spread/r/0.1")}, false)
	rec.invoke(1, spread.ID, &etcdserverpb.PutRequest{Key: []byte("s000/spread-append/a/0.1/2")}, false)
	drawn := map[string]bool{}
	for range 100 {
		drawn[string(l.drawSplitKey(spread.ID, rand))] = true
	}
	delete(drawn, "") // recent requests may all be for the other keyspace
	if len(drawn) != 2 || !drawn["s000/spread/r/0.1"] || !drawn["s000/spread-append/a/0.1/"] {
		t.Errorf("got split keys %v, want one of each workload that supports splits", drawn)
	}
	if err := rec.close(); err != nil {
		t.Fatal(err)
	}
}
