package watches

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const (
	watchedKey = "watched"
	writers    = 16
	// maxPutsAhead limits how far the writers run ahead of the average watcher.
	maxPutsAhead = 32
)

// fanoutCase is a number of watchers, and of the connections that they share.
type fanoutCase struct{ watchers, conns int }

func (c fanoutCase) String() string { return fmt.Sprint(c.watchers, " over ", c.conns) }

// audience is the watchers of one block.
type audience struct {
	fanoutCase
	target   *suite.Cluster
	events   atomic.Int64  // received by all watchers together
	progress chan struct{} // signals that events has grown

	mu        sync.Mutex
	latencies []time.Duration // from the put to the watcher, for the first event of each response
}

// Fanout returns the suite in which many watchers follow one key.
func Fanout() suite.Suite {
	var watcherCounts []int
	var connCounts []uint
	return suite.Suite{
		Name:    "fanout",
		Summary: "Events for up to 5,000 watchers of one key, compared with etcd (12 minutes)",
		Method: `
First, puts follow each other as fast as the watchers receive them. Then the latency from the put to the
watcher is measured again at half of that rate. The watchers count events without decoding them, which leaves
most of the CPU to the servers.`,
		Rounds:     3,
		Length:     5 * time.Second,
		Quick:      "--watchers=100 --rounds=1 --length=1s",
		CanProfile: true,
		Flags: func(f *pflag.FlagSet) {
			f.IntSliceVar(&watcherCounts, "watchers", []int{100, 1000, 5000}, "numbers of watchers")
			f.UintSliceVar(&connCounts, "conns", []uint{0, 10, 1}, "numbers of connections; 0 means one per watcher")
		},
		Run: func(ctx context.Context, env *suite.Env) error {
			var cases []fanoutCase
			for _, watchers := range watcherCounts {
				for _, conns := range connCounts {
					cases = append(cases, fanoutCase{watchers, cmp.Or(int(conns), watchers)})
				}
			}
			measure := func(current fanoutCase, c *suite.Cluster, out *report.Block) error {
				a := &audience{fanoutCase: current, target: c, progress: make(chan struct{}, 1)}
				return a.measure(ctx, env, out)
			}
			return compareWithEtcd(ctx, env, "Watchers over connections", cases, measure)
		},
	}
}

func (a *audience) measure(ctx context.Context, env *suite.Env, out *report.Block) error {
	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil) // closes the streams
	for i := range a.conns {
		s, err := openStream(ctx, a.target.Endpoints()[i%cluster.Size])
		if err != nil {
			return err
		}
		share := (i+1)*a.watchers/a.conns - i*a.watchers/a.conns
		if err := s.createWatches(share, &pb.WatchCreateRequest{Key: []byte(watchedKey)}); err != nil {
			return err
		}
		go func() { abort(a.receive(s)) }()
	}

	saturating, stop := context.WithCancel(ctx)
	var puts errgroup.Group
	puts.Go(func() error { return a.saturate(saturating) })
	countEvents := func() (float64, error) { return float64(a.events.Load()), nil }
	rates, latencies, err := a.observe(ctx, env, countEvents, a.target.CPUSeconds, cluster.OwnCPUSeconds)
	stop()
	if err := errors.Join(err, puts.Wait()); err != nil {
		return err
	}
	eventRate, serverCores, ownCores := rates[0], rates[1], rates[2]
	if eventRate == 0 {
		return errors.New("no watcher has received an event")
	}
	out.Add("events/s", eventRate)
	out.AddQuantiles("latency", latencies)
	out.Add("CPU µs/event", 1e6*serverCores/eventRate)
	out.Add("clients' CPU µs/event", 1e6*ownCores/eventRate)

	halfLoad := load.StartOpenLoop(ctx, eventRate/float64(a.watchers)/2, env.Seed, a.put)
	_, latencies, err = a.observe(ctx, env)
	out.AddQuantiles("latency at half the rate", latencies)
	out.CountErrors("failed puts", halfLoad.Stop().Errors())
	return err
}

// observe waits for the warm-up, and then returns the rates of counters and the latencies of events.
func (a *audience) observe(
	ctx context.Context, env *suite.Env, counters ...load.Counter,
) (rates []float64, latencies []time.Duration, err error) {
	if err = load.Sleep(ctx, env.Warmup()); err == nil {
		a.takeLatencies()
		rates, err = load.Rates(ctx, env.Length, counters...)
	}
	return rates, a.takeLatencies(), cmp.Or(context.Cause(ctx), err)
}

func (a *audience) takeLatencies() (latencies []time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()
	latencies, a.latencies = a.latencies, nil
	return latencies
}

func (a *audience) receive(s *stream) error {
	for {
		resp, err := s.next()
		if err != nil {
			return err
		}
		a.events.Add(int64(resp.events))
		select {
		case a.progress <- struct{}{}:
		default:
		}
		if value := resp.firstValue(); len(value) == valueBytes {
			latency := time.Since(time.Unix(0, int64(binary.BigEndian.Uint64(value))))
			a.mu.Lock()
			a.latencies = append(a.latencies, latency)
			a.mu.Unlock()
		}
	}
}

// saturate sends puts as fast as the watchers receive them, until ctx ends. It then waits for the pending puts.
func (a *audience) saturate(ctx context.Context) error {
	var puts errgroup.Group
	puts.SetLimit(writers)
	for sent := 0; ctx.Err() == nil; {
		if delivered := int(a.events.Load()) / a.watchers; sent-delivered >= maxPutsAhead {
			select {
			case <-a.progress:
			case <-ctx.Done():
			}
			continue
		}
		request := load.Request{Sequence: sent}
		puts.Go(func() error {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), load.Timeout)
			defer cancel()
			return a.put(ctx, request)
		})
		sent++
	}
	return puts.Wait()
}

func (a *audience) put(ctx context.Context, r load.Request) error {
	_, err := a.target.Clients[r.Sequence%cluster.Size].Put(ctx, watchedKey, timestampedValue())
	return err
}
