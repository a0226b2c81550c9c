package await

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

func TestWaitEnds(t *testing.T) {
	refused := errors.New("refused")
	for name, c := range map[string]struct {
		poll  func(n int) (bool, error) // n counts from 1
		polls int
		want  string
	}{
		"when it is done":      {func(n int) (bool, error) { return n == 3, nil }, 3, "<nil>"},
		"at a permanent error": {func(int) (bool, error) { return false, refused }, 1, "refused"},
		"after many failures": {
			func(int) (bool, error) { return false, Retryable(refused) }, maxFailedPolls, "stopped waiting (refused)",
		},
		"at its limit, if every second poll succeeds": {
			func(n int) (bool, error) {
				if n%2 == 0 {
					return false, Retryable(refused)
				}
				return false, nil
			}, 201, "stopped waiting (--timeout 2m30.5s exceeded)",
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			polls := 0
			wait := Loop{Limit: 150500 * time.Millisecond, Interval: time.Second}
			err := wait.Until(t.Context(), func(context.Context) (bool, error) {
				polls++
				return c.poll(polls)
			})
			if fmt.Sprint(err) != c.want || polls != c.polls {
				t.Errorf("%s: got %v after %d polls, want %s after %d", name, err, polls, c.want, c.polls)
			}
		})
	}
}
