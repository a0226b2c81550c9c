package routefeed

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestPacerSpreadsBroadcast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, start := newPacer(2), time.Now()
		if err := p.wait(t.Context()); err != nil || time.Since(start) > 0 {
			t.Errorf("a lone stream: got %v after %s, want no wait", err, time.Since(start))
		}
		var wg sync.WaitGroup
		for range 1000 {
			wg.Go(func() {
				if err := p.wait(t.Context()); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		if took := time.Since(start); took < 100*time.Millisecond || took > 200*time.Millisecond {
			t.Errorf("1,000 streams on two cores: got %s, want 100 to 200 ms", took)
		}
	})
}
