package shard_test

import (
	"testing"

	"github.com/cairndb/cairn/shard"
)

func TestStampIncludesOnlyEarlierStampsOfItsCopy(t *testing.T) {
	first, other := shard.Stamp(0).Next(0), shard.Stamp(0).Next(1<<63)
	second := first.Next(1 << 63)
	for name, c := range map[string]struct {
		data, claim shard.Stamp
		want        bool
	}{
		"no stamp yet":             {0, 0, true},
		"a claim without a stamp":  {first, 0, true},
		"the same stamp":           {first, first, true},
		"a crash before the claim": {second, first, true},
		"a snapshot":               {first, second, false},
		"a backup without a stamp": {0, first, false},
		"the data of another copy": {other, first, false},
	} {
		if got := c.data.Includes(c.claim); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
