package client

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// TestRepeatBacksOffUntilTimeout uses a context without a deadline, so that repeat ends after RequestTimeout.
func TestRepeatBacksOffUntilTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, err := New(Config{Endpoints: []string{"127.0.0.1:1"}, RequestTimeout: 10 * time.Second})
		if err != nil {
			t.Fatal(err)
		}
		began, calls := time.Now(), 0
		err = c.retryAmbiguous(context.Background(), func(context.Context) error {
			calls++
			if calls > 1000 {
				return errors.New("repeated without a pause")
			}
			return &Ambiguous{Cause: context.DeadlineExceeded}
		})
		var ambiguous *Ambiguous
		if !errors.As(err, &ambiguous) {
			t.Errorf("got %v, want *Ambiguous", err)
		}
		if took := time.Since(began); took != c.cfg.RequestTimeout || calls < 5 || calls > 100 {
			t.Errorf("got %d calls in %s, want 5 to 100 in %s", calls, took, c.cfg.RequestTimeout)
		}
	})
}
