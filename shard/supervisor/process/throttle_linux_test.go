package process

import (
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// writer writes 64 KiB every few milliseconds, from children of the shell.
const writer = "while :; do head -c 65536 /dev/zero; done >/dev/null"

// runPaced runs a script until the test ends, and returns the count of its bytes.
func runPaced(t *testing.T, throttle *Throttle, transfer Transfer) *atomic.Int64 {
	written := new(atomic.Int64)
	transfer.Group, transfer.OnProgress = true, written.Store
	transfer.OnUnpaced = func(err error) { t.Error(err) }
	var done sync.WaitGroup
	done.Go(func() { _ = throttle.Run(Command(t.Context(), "sh", "-c", writer), transfer) }) // it is killed
	t.Cleanup(done.Wait)
	return written
}

func newThrottle(t *testing.T, bytesPerSecond int64) *Throttle {
	t.Parallel()
	throttle := &Throttle{}
	if err := throttle.SetLimit(bytesPerSecond); err != nil {
		t.Fatal(err)
	}
	return throttle
}

func TestTransfersShareLimit(t *testing.T) {
	const rate, total = 4 << 20, 12 << 20
	throttle, start := newThrottle(t, rate), time.Now()
	a, b := runPaced(t, throttle, Transfer{}), runPaced(t, throttle, Transfer{Receivers: 2})
	await(t, "both transfers", func() bool { return a.Load()+2*b.Load() >= total && min(a.Load(), b.Load()) > 0 })
	// A busy machine only adds time. The bytes of a burst are paid for by the pause after it.
	await(t, "the end of the debt", func() bool { return throttle.settle(0) > -rate/2 })
	if took, least := time.Since(start), (total/rate-1)*time.Second; took < least {
		t.Errorf("%d bytes took %s, want at least %s", total, took, least)
	}
}

func TestTransferIsNotStarvedAndGetsNewLimit(t *testing.T) {
	throttle := newThrottle(t, 1)
	written := runPaced(t, throttle, Transfer{})
	await(t, "the first pause", func() bool { return written.Load() >= minStepBytes })
	first := written.Load()
	await(t, "the next step", func() bool { return written.Load() >= first+minStepBytes })
	if err := throttle.SetLimit(1 << 30); err != nil {
		t.Fatal(err)
	}
	await(t, "more than the steps would allow", func() bool { return written.Load() > first+24<<20 })
}

func TestUrgentTransferIsNotPaced(t *testing.T) {
	throttle := newThrottle(t, 1)
	written := runPaced(t, throttle, Transfer{MayWait: func() bool { return false }})
	await(t, "more than the steps would allow", func() bool { return written.Load() > 24<<20 })
	if credit := throttle.settle(0); credit < 0 {
		t.Errorf("got the credit %d, want no debt for the other transfers", credit)
	}
}
