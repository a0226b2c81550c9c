package engine

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestSpaceRules(t *testing.T) {
	for name, c := range map[string]struct {
		total, free, reserved, store int64 // MiB
		wasShort, wantShort          bool
		wantReserve                  int64
	}{
		"unknown":                   {},
		"ample":                     {total: 100_000, free: 9000, wantReserve: 256},
		"filling":                   {total: 100_000, free: 8000, wantReserve: 256},
		"just enough":               {total: 100_000, free: 256, reserved: 256, wantReserve: 256},
		"just short":                {total: 100_000, free: 255, reserved: 256, wantShort: true, wantReserve: 256},
		"stays short":               {total: 100_000, free: 550, wasShort: true, wantShort: true, wantReserve: 256},
		"recovers":                  {total: 100_000, free: 576, wasShort: true, wantReserve: 256},
		"large store":               {total: 100_000, free: 1000, store: 16_000, wantShort: true, wantReserve: 256},
		"small disk":                {total: 256, free: 64, wantReserve: 32},
		"the last space stays free": {total: 100_000, free: 100, reserved: 70, wantShort: true, wantReserve: 70},
	} {
		s := Space{Total: c.total << 20, Free: c.free << 20, Reserved: c.reserved << 20}
		short, reserve := s.IsShort(c.store<<20, c.wasShort), s.wantedReserve()>>20
		if short != c.wantShort || reserve != c.wantReserve {
			t.Errorf("%s: got short=%t and %d MiB, want %t and %d", name, short, reserve, c.wantShort, c.wantReserve)
		}
	}
}

// One call of fallocate can take all free space between two measurements.
func TestAmpleDiskGetsReserveAfterDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := NewReserve(t.TempDir())
		if r.Space().Free < 2*ampleFreeBytes {
			t.Skip("SKIPPED: the temporary directory needs 16 GiB of free space")
		}
		for _, want := range []int64{0, maxReserveBytes} {
			s, err := r.Refill()
			if errors.Is(err, errors.ErrUnsupported) {
				t.Skip("SKIPPED: the temporary directory cannot allocate space in advance")
			}
			if err != nil || s.Reserved != want {
				t.Errorf("got a reserve of %d bytes and %v, want %d", s.Reserved, err, want)
			}
			time.Sleep(ampleReserveDelay)
		}
	})
}
