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
type trafficReader struct {
	readAt   time.Time
	last     metrics
	ownReads float64 // the agent's calls of Range since the last reading
	// The calls of Range that were attributed to the agent, and their share of the time.
	ownCalls, ownSeconds float64
}

// metrics has the counters of the unary calls of the services KV and Lease.
type metrics struct {
	started, handled, failed, seconds float64
	ranges, rangeSeconds              float64 // the part of handled and seconds that is due to Range
	hasDurations                      bool    // they need --metrics=extensive
}

// read returns the counters, about once a second. ok is false in between, and if the server does not report them.
func (r *trafficReader) read(ctx context.Context, clientURL string) (_ shard.Traffic, ok bool) {
	if time.Since(r.readAt) < tasks.UpkeepInterval-pollInterval/2 {
		return shard.Traffic{}, false
	}
	r.readAt = time.Now()
	m, err := fetchMetrics(ctx, clientURL)
	if err != nil || !m.hasDurations {
		return shard.Traffic{}, false
	}
	if ranges := m.ranges - r.last.ranges; ranges > 0 {
		own := min(r.ownReads, ranges)
		r.ownCalls += own
		r.ownSeconds += (m.rangeSeconds - r.last.rangeSeconds) * own / ranges
	}
	r.last, r.ownReads = m, 0
	return shard.Traffic{
		Requests: uint64(max(0, m.handled-r.ownCalls)),
		Errors:   uint64(m.failed),
		Micros:   uint64(max(0, m.seconds-r.ownSeconds) * 1e6),
		InFlight: uint64(max(0, m.started-m.handled)),
	}, true
}

func fetchMetrics(ctx context.Context, clientURL string) (metrics, error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, clientURL+"/metrics", nil)
	if err != nil {
		return metrics{}, err
	}
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true, DisableCompression: true}}
	resp, err := client.Do(req)
	if err != nil {
		return metrics{}, err
	}
	defer resp.Body.Close()
	return parseMetrics(resp.Body)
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
		isRange := strings.Contains(labels, `grpc_method="Range"`)
		switch name {
		case "grpc_server_started_total":
			m.started += value
		case "grpc_server_handled_total":
			m.handled += value
			if isRange {
				m.ranges += value
			}
			if !strings.Contains(labels, `grpc_code="OK"`) {
				m.failed += value
			}
		case "grpc_server_handling_seconds_sum":
			m.seconds += value
			m.hasDurations = true
			if isRange {
				m.rangeSeconds += value
			}
		}
	}
	return m, lines.Err()
}
