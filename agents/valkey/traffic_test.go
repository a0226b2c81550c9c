package valkey

import (
	"testing"

	"github.com/cairndb/cairn/shard"
)

func TestTrafficOmitsAgentsAndReplicas(t *testing.T) {
	got := parseInfo(`
total_error_replies:9
eventloop_duration_sum:50000
cmdstat_get:calls=100,usec=300,usec_per_call=3.00,rejected_calls=0,failed_calls=1
cmdstat_set:calls=20,usec=90,usec_per_call=4.50,rejected_calls=5,failed_calls=0
cmdstat_auth:calls=8,usec=80,usec_per_call=10.00,rejected_calls=0,failed_calls=2
cmdstat_cairn.do:calls=50,usec=30000,usec_per_call=600.00,rejected_calls=0,failed_calls=0
cmdstat_info:calls=40,usec=9000,usec_per_call=225.00,rejected_calls=0,failed_calls=0
cmdstat_config|set:calls=10,usec=18000,usec_per_call=1800.00,rejected_calls=0,failed_calls=1
cmdstat_replconf:calls=20,usec=40,usec_per_call=2.00,rejected_calls=0,failed_calls=0
`).traffic()
	if want := (shard.Traffic{Requests: 127, Errors: 8, Micros: 20000}); *got != want {
		t.Errorf("got %+v, want %+v", *got, want)
	}
}
