package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlyLastingErrorsBecomeWarnings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		loops := newTasks(&release{namespace: "db", pod: "shop-0"})
		var works atomic.Bool
		loops.start(ctx, "count", time.Second, func(context.Context) error {
			if works.Load() {
				return nil
			}
			return errors.Join(errors.New("one"), errors.New("two"))
		})
		after := func(d time.Duration, want string) {
			t.Helper()
			time.Sleep(d)
			if got := fmt.Sprint(loops.warnings()); got != want {
				t.Errorf("got %s, want %s", got, want)
			}
		}
		after(warnAfter/2, "[]")
		after(warnAfter, "[{its sidecar cannot count: one; two kubectl logs -n db shop-0 -c sidecar}]")
		works.Store(true)
		after(2*time.Second, "[]")
		cancel()
		loops.running.Wait()
	})
}
