package server

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/histogram"
)

func TestSlowCallsBecomeFewEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var got []string
		c := callCounters{methods: map[string]*methodCounts{}}
		const put, lock = pb.KV_Put_FullMethodName, lockpb.Lock_Lock_FullMethodName
		for _, method := range []string{put, lock} {
			c.methods[method] = &methodCounts{
				took: &histogram.Histogram{},
				slow: slowCalls{method: method, record: func(e *clusterpb.Event) { got = append(got, e.Message) }},
			}
		}
		call := func(method string, took time.Duration, err error) {
			active := c.start(method)
			time.Sleep(took)
			active.end(err)
		}
		call(put, slowCallThreshold-1, nil)
		call(lock, time.Hour, nil)
		call(put, time.Second, status.Error(codes.Unavailable, "a secret key"))
		call(put, time.Second, nil)
		call(put, time.Minute, nil)
		if want := []string{
			"Put took 1s: Unavailable",
			"Put took 1m0s: OK (earlier slow ones not recorded: 1)",
		}; !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}
