package health_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

func TestTrafficCountsOnlyWhatServersServe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var traffic health.Traffic
		if got := traffic.Sum(); got != nil {
			t.Fatalf("got %+v before any reading, want nil", got)
		}
		want := func(step string, want shard.Traffic) {
			t.Helper()
			got := *traffic.Sum()
			got.Series = 0
			if got != want {
				t.Errorf("%s: got %+v, want %+v", step, got, want)
			}
		}
		traffic.Record(0, shard.Traffic{Requests: 100, Micros: 100}, false)
		traffic.Record(0, shard.Traffic{Requests: 200, Micros: 200, InFlight: 1}, false)
		want("a follower", shard.Traffic{})
		traffic.Record(0, shard.Traffic{Requests: 300, Micros: 300}, true)
		traffic.Record(0, shard.Traffic{Requests: 300, Micros: 400}, true)
		traffic.Record(0, shard.Traffic{Requests: 310, Errors: 1, Micros: 450}, true)
		want("its promotion", shard.Traffic{Requests: 10, Errors: 1, Micros: 50})
		traffic.Record(0, shard.Traffic{Requests: 2, Micros: 2}, true)
		traffic.Record(0, shard.Traffic{Requests: 7, Micros: 12, InFlight: 2}, true)
		traffic.Record(1, shard.Traffic{InFlight: 1}, true)
		want("a restart, and another shard", shard.Traffic{Requests: 15, Errors: 1, Micros: 60, InFlight: 3})
		<-time.After(time.Minute)
		want("the servers have stopped", shard.Traffic{Requests: 15, Errors: 1, Micros: 60})
	})
}
