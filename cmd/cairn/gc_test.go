package main

import "testing"

func TestHeapTarget(t *testing.T) {
	const mib, roots = 1 << 20, 2 << 20
	for live, want := range map[uint64]uint64{4 * mib: 64 * mib, 20 * mib: 64 * mib, 60 * mib: 91 * mib, 400 * mib: 601 * mib} {
		if got := live + (live+roots)*uint64(gcPercentFor(live, roots))/100; got > want || got < want-mib {
			t.Errorf("live heap of %d MiB: got a target of %d MiB, want %d", live/mib, got/mib, want/mib)
		}
	}
}
