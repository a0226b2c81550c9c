package tasks

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestAlignedTasksWakeTogetherOncePerInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		origin := <-time.After(Aligned(Tick))
		for work := time.Duration(0); work < 3*Tick; work += 7 * time.Millisecond {
			time.Sleep(work)
			pause := Aligned(Tick)
			woken := <-time.After(pause)
			if pause < Tick/2 || pause > Tick+Tick/2 || woken.Sub(origin)%Tick != 0 ||
				work < Tick/2 && work+pause != Tick {
				t.Fatalf("after work of %s: got a pause of %s, which ends at %s", work, pause, woken.Sub(origin))
			}
		}
	})
}
