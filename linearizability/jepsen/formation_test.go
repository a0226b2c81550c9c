package jepsen

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

func TestCreationIsRepeatedOnlyAfterClockJump(t *testing.T) {
	timeout, exists := rpctypes.ErrTimeout, errors.New("keyspace orders already exists")
	for _, test := range []struct {
		name     string
		jumped   bool
		attempts []error // each takes 10 s
		want     error
	}{
		{"no jump", false, []error{timeout}, timeout},
		{"resumed", true, []error{timeout, nil}, nil},
		{"found complete", true, []error{timeout, exists}, nil},
		{"existed before", true, []error{exists}, exists},
		{"long after the jump", true, []error{timeout, timeout, timeout}, timeout},
	} {
		synctest.Test(t, func(t *testing.T) {
			var c Cluster
			if test.jumped {
				c.clocksCorrected.Store(new(time.Now()))
			}
			calls := 0
			err := c.createDespiteClockJump(func() error {
				time.Sleep(10 * time.Second)
				calls++
				return test.attempts[calls-1]
			})
			if !errors.Is(err, test.want) || calls != len(test.attempts) {
				t.Errorf("%s: got %v after %d attempts, want %v after %d",
					test.name, err, calls, test.want, len(test.attempts))
			}
		})
	}
}
