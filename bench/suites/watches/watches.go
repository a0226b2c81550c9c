// Package watches compares the watches and leases of Cairn with those of etcd.
package watches

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const valueBytes = 128

// CatchUp returns the suite in which a watcher starts far in the past.
func CatchUp() suite.Suite {
	var revisions int
	return suite.Suite{
		Name:    "catch-up",
		Summary: "A watcher that is a million revisions behind, compared with etcd (15 minutes)",
		Method: `
The watcher reads all revisions of 10,000 keys. It stops after --length, because the time that etcd needs
grows with the square of the number of revisions.`,
		Rounds: 1,
		Length: 8 * time.Minute,
		Quick:  "--revisions=5000",
		Flags:  func(f *pflag.FlagSet) { f.IntVar(&revisions, "revisions", 1_000_000, "number of revisions") },
		Run: func(ctx context.Context, env *suite.Env) error {
			isFilled := map[*suite.Cluster]bool{}
			measure := func(_ int, c *suite.Cluster, out *report.Block) error {
				if !isFilled[c] {
					if err := writeRevisions(ctx, c, revisions); err != nil {
						return err
					}
					isFilled[c] = true
				}
				ctx, cancel := context.WithTimeout(ctx, env.Length)
				defer cancel()
				return catchUp(ctx, c, revisions, out)
			}
			return compareWithEtcd(ctx, env, "Revisions behind", []int{revisions}, measure)
		},
	}
}

// Idle returns the suite that measures watches without events.
func Idle() suite.Suite {
	var count int
	return suite.Suite{
		Name:    "idle-watches",
		Summary: "Memory and CPU of a million idle watches, compared with etcd (5 minutes)",
		Method:  "Each watch has a different key. They share 100 streams, which are spread over the three nodes.",
		Length:  5 * time.Second,
		Quick:   "--watches=5000 --length=500ms",
		Flags:   func(f *pflag.FlagSet) { f.IntVar(&count, "watches", 1_000_000, "number of watches") },
		Run: func(ctx context.Context, env *suite.Env) error {
			measure := func(_ int, c *suite.Cluster, out *report.Block) error {
				return measureIdle(ctx, c, count, env.Length, out)
			}
			return compareWithEtcd(ctx, env, "Idle watches", []int{count}, measure)
		},
	}
}

// compareWithEtcd runs a comparison on new clusters of Cairn and etcd.
func compareWithEtcd[Case any](
	ctx context.Context, env *suite.Env, title string, cases []Case,
	measure func(Case, *suite.Cluster, *report.Block) error,
) error {
	clusters, err := env.StartAll(ctx, []string{suite.Cairn, suite.Etcd})
	if err != nil {
		return err
	}
	defer clusters[0].Stop()
	defer clusters[1].Stop()
	return suite.Comparison[Case, *suite.Cluster]{
		Title:    title,
		Cases:    cases,
		Subjects: clusters,
		Baseline: 1,
		Measure:  measure,
	}.Run(ctx, env)
}

func writeRevisions(ctx context.Context, c *suite.Cluster, revisions int) error {
	const keys, writers = 10_000, 256
	return load.ForEach(ctx, revisions, writers, func(ctx context.Context, n int) error {
		_, err := c.Clients[n%cluster.Size].Put(ctx, load.Key(n%keys), timestampedValue())
		return err
	})
}

// timestampedValue returns a value that starts with the current time.
func timestampedValue() string {
	value := make([]byte, valueBytes)
	binary.BigEndian.PutUint64(value, uint64(time.Now().UnixNano()))
	return string(value)
}

// catchUp reads events until the last revision or the deadline of ctx.
func catchUp(ctx context.Context, c *suite.Cluster, revisions int, out *report.Block) error {
	s, err := openStream(ctx, c.Endpoints()[1])
	if err != nil {
		return err
	}
	start := time.Now()
	request := &pb.WatchCreateRequest{Key: []byte(load.Key(0)), RangeEnd: []byte{0}, StartRevision: 1}
	if err := s.createWatches(1, request); err != nil {
		return err
	}
	received, lastRevision := 0, uint64(0)
	for received < revisions {
		resp, err := s.next()
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			break
		}
		if err != nil {
			return err
		}
		if resp.events > 0 && resp.lastRevision() <= lastRevision {
			return fmt.Errorf("got revision %d after %d", resp.lastRevision(), lastRevision)
		}
		received += resp.events
		lastRevision = max(lastRevision, resp.lastRevision())
	}
	out.Add("events/s", float64(received)/time.Since(start).Seconds())
	out.Add("events received", float64(received))
	return nil
}

func measureIdle(ctx context.Context, c *suite.Cluster, count int, length time.Duration, out *report.Block) error {
	const streams = 100
	ctx, closeStreams := context.WithCancel(ctx)
	defer closeStreams()
	before, err := c.Usage()
	if err != nil {
		return err
	}
	for i := range streams {
		s, err := openStream(ctx, c.Endpoints()[i%cluster.Size])
		if err != nil {
			return err
		}
		for n := i * count / streams; n < (i+1)*count/streams; n++ {
			if err := s.createWatches(1, &pb.WatchCreateRequest{Key: []byte(load.Key(n))}); err != nil {
				return err
			}
		}
	}
	if err := load.Sleep(ctx, 2*length); err != nil { // the servers collect the garbage of the requests meanwhile
		return err
	}
	after, usageErr := c.Usage()
	cores, ratesErr := load.Rates(ctx, length, c.CPUSeconds)
	if err := errors.Join(usageErr, ratesErr); err != nil {
		return err
	}
	out.Add("bytes/watch", (after.Anonymous-before.Anonymous)/float64(count))
	out.Add("cores", cores[0])
	return nil
}
