package etcd

import (
	"bufio"
	"context"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// trafficReader reads the counters of the clients' requests from the metrics of one etcd process. Every member serves
// clients, so followers count too. It belongs to the goroutine that polls the server.
type trafficReader struct{ readAt time.Time }

// metrics has the counters of the unary calls of the services KV and Lease.
type metrics struct {
	started, handled, failed, seconds float64
	hasDurations                      bool // they need --metrics=extensive
}

// read returns the counters, about once a second. ok is false in between, and if the server does not report them.
func (r *trafficReader) read(ctx context.Context, clientURL string) (_ shard.Traffic, ok bool) {
	if time.Since(r.readAt) < tasks.UpkeepInterval-pollInterval/2 {
		return shard.Traffic{}, false
	}
	r.readAt = time.Now()
	var m metrics
	err := get(ctx, clientURL+"/metrics", func(resp *http.Response) (err error) {
		m, err = parseMetrics(resp.Body)
		return err
	})
	if err != nil || !m.hasDurations {
		return shard.Traffic{}, false
	}
	return shard.Traffic{
		Requests: uint64(m.handled),
		Errors:   uint64(m.failed),
		Micros:   uint64(m.seconds * 1e6),
		InFlight: uint64(max(0, m.started-m.handled)),
	}, true
}

func parseMetrics(text io.Reader) (m metrics, _ error) {
	lines := bufio.NewScanner(text)
	for lines.Scan() {
		name, rest, _ := strings.Cut(lines.Text(), "{")
		labels, number, _ := strings.Cut(rest, "} ")
		if !strings.Contains(labels, `grpc_type="unary"`) ||
			!strings.Contains(labels, `"etcdserverpb.KV"`) && !strings.Contains(labels, `"etcdserverpb.Lease"`) {
			continue
		}
		value, err := strconv.ParseFloat(number, 64)
		if err != nil {
			return m, err
		}
		switch name {
		case "grpc_server_started_total":
			m.started += value
		case "grpc_server_handled_total":
			m.handled += value
			if !strings.Contains(labels, `grpc_code="OK"`) {
				m.failed += value
			}
		case "grpc_server_handling_seconds_sum":
			m.seconds += value
			m.hasDurations = true
		}
	}
	return m, lines.Err()
}
