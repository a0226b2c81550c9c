package disk

import "testing"

func TestOnlySmallShareAndAmountOfDiskWarn(t *testing.T) {
	for _, c := range []struct {
		free, size uint64
		want       bool
	}{{0, 400 << 20, true}, {100 << 20, 400 << 20, false}, {900 << 20, 1 << 40, true}, {10 << 30, 1 << 40, false}} {
		if got := diskWarning("data", c.free, c.size); (got != "") != c.want {
			t.Errorf("%d of %d bytes free: got %q, want a warning: %t", c.free, c.size, got, c.want)
		}
	}
}
