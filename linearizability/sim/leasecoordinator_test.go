package sim

import (
	"testing"

	"go.uber.org/goleak"
)

// Coroutines of the lease coordinator must end with their process and with the run.
func TestLeaseCoroutinesEndWithTheirProcess(t *testing.T) {
	ignored := goleak.IgnoreCurrent()
	for seed := uint64(1); seed <= 40; seed++ {
		r := Run(Draw(seed, Filter{}), nil)
		goleak.VerifyNone(t, ignored)
		if n := r.Seen["lease operations interrupted by a crash"]; n > 0 {
			t.Logf("seed %d: %d interrupted", seed, n)
			return
		}
	}
	t.Error("got no interrupted lease operation in 40 seeds, want at least one")
}
