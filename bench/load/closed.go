// Package load generates load. A closed loop measures throughput, and an open loop measures latency at a given rate.
package load

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/cairndb/cairn/bench/report"
)

const (
	// Timeout limits each operation.
	Timeout = 10 * time.Second
	// errorPause follows a failed operation. Without it, failures would use the CPU that is being measured.
	errorPause = 10 * time.Millisecond
)

// Operation executes one request.
type Operation func(context.Context, Request) error

// Request identifies an execution of an Operation.
type Request struct {
	Client   int        // the index of the client; 0 in an open loop
	Sequence int        // the number of earlier requests of this client
	Random   *rand.Rand // not shared with concurrent requests
}

// ClosedLoop is a set of clients, each of which starts an operation as soon as its previous one has ended.
type ClosedLoop struct {
	Clients int
	Warmup  time.Duration
	Length  time.Duration // of the measurement, which follows the warm-up
	Seed    uint64
}

// Result is the result of a closed loop.
type Result struct {
	// Rate counts the successful operations that ended during the measurement, per second.
	Rate float64
	// Latencies covers the successful operations that started during the measurement, however late they ended.
	Latencies []time.Duration
	Errors    []error
	// CounterRates has the increase per second of each counter that was passed to Run.
	CounterRates []float64
}

// Run runs the clients. Failed operations are a part of the result, and do not end the loop.
func (l ClosedLoop) Run(ctx context.Context, operation Operation, counters ...Counter) (result Result, err error) {
	from := time.Now().Add(l.Warmup)
	results := make([]Result, l.Clients)
	var clients sync.WaitGroup
	for i := range results {
		clients.Go(func() { results[i] = l.runClient(ctx, i, operation, from) })
	}
	if err = Sleep(ctx, time.Until(from)); err == nil {
		result.CounterRates, err = Rates(ctx, l.Length, counters...)
	}
	clients.Wait()
	for _, r := range results {
		result.Rate += r.Rate
		result.Latencies = append(result.Latencies, r.Latencies...)
		result.Errors = append(result.Errors, r.Errors...)
	}
	return result, err
}

// Record adds the rate, the latencies and the errors to a block.
func (r Result) Record(out *report.Block) {
	out.Add("ops/s", r.Rate)
	out.AddQuantiles("latency", r.Latencies)
	out.CountErrors("failed", r.Errors)
}

// runClient executes operations until the end of the measurement, which is the interval [from, from+Length).
func (l ClosedLoop) runClient(ctx context.Context, client int, operation Operation, from time.Time) (result Result) {
	to := from.Add(l.Length)
	request := Request{Client: client, Random: rand.New(rand.NewPCG(l.Seed, uint64(client)))}
	completed := 0
	for ; ctx.Err() == nil && time.Now().Before(to); request.Sequence++ {
		start := time.Now()
		if err := operation.execute(ctx, request); err != nil {
			result.Errors = append(result.Errors, err)
			_ = Sleep(ctx, errorPause) // the loop checks ctx
			continue
		}
		end := time.Now()
		if within(end, from, to) {
			completed++
		}
		if within(start, from, to) {
			result.Latencies = append(result.Latencies, end.Sub(start))
		}
	}
	result.Rate = float64(completed) / l.Length.Seconds()
	return result
}

func (o Operation) execute(ctx context.Context, request Request) error {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	return o(ctx, request)
}

func within(t, from, to time.Time) bool { return !t.Before(from) && t.Before(to) }
