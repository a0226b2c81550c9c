package route_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/route"
)

// TestSeveralRangesRequiresCurrentDescriptor: a request is rejected because its keys are in several ranges only if the
// request was sent with the current descriptor. A range that was merged in the meantime contains the key that it has
// refused. (Under load, a put of one key failed.)
func TestSeveralRangesRequiresCurrentDescriptor(t *testing.T) {
	parse := func(s string) *metapb.RangeDescriptor {
		d, err := desctest.Parse(s)
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	whole := parse("r9 ks9 [-∞, +∞) gen 4: 1@n1 next 2")
	left := parse("r9 ks9 [-∞, k) gen 5: 1@n1 next 2")
	right := parse("r10 ks9 [k, +∞) gen 5: 1@n1 next 2")
	merged := parse("r9 ks9 [-∞, +∞) gen 7: 1@n1 next 2 subsuming r10")
	for _, c := range []struct {
		name    string
		asked   *metapb.RangeDescriptor
		key     string
		told    []*metapb.RangeDescriptor
		several bool
	}{
		{"another key is in another range", left, "a", []*metapb.RangeDescriptor{left, right}, true},
		{"split in the meantime: a retry may succeed", whole, "a", []*metapb.RangeDescriptor{left, right}, false},
		{"the key is in another range", whole, "z", []*metapb.RangeDescriptor{left, right}, false},
		{"split in the meantime, with an outdated descriptor of the right part", whole,
			"z", []*metapb.RangeDescriptor{left, whole}, false},
		{"split and merged in the meantime", whole, "z", []*metapb.RangeDescriptor{left, merged}, false},
		{"merged in the meantime", left, "a", []*metapb.RangeDescriptor{merged}, false},
		{"no descriptors", left, "a", nil, false},
	} {
		got := route.CheckSeveral(&base.RangeMoved{Range: 9, Descriptors: c.told}, c.asked, 9, []byte(c.key))
		if (got != nil) != c.several {
			t.Errorf("%s: got %v", c.name, got)
		}
	}
}
