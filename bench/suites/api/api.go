// Package api measures the calls of etcd's API one by one, and Kubernetes' API server as their client.
package api

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/spf13/pflag"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

// call is a case of the comparison. Only run is timed. The other steps may be nil.
type call struct {
	name    string
	setUp   step // once in each block
	prepare step // before each run
	run     step
	finish  step // after each run
}

type step func(*session) error

// session is the state of one cluster, which the steps of a call share.
type session struct {
	*suite.Cluster
	ctx  context.Context
	data load.Dataset

	requests int
	revision int64
	lease    clientv3.LeaseID
	member   uint64
	token    string
}

// Calls returns the suite that times each call.
func Calls() suite.Suite {
	var servers, datasets []string
	var cases string
	return suite.Suite{
		Name:    "calls",
		Summary: "The time of each call of etcd's API and of its options, compared with etcd (20 minutes)",
		Method: `
Two new clusters start for each dataset. One client repeats a call for --length, at one node after the other,
and checks the responses. The figures are means. The CPU time is that of all three servers during the call.
Calls whose cost does not depend on the stored keys run only with the first dataset.

Cairn remembers what it has counted in a span. A "first" count or list has a span that no node has seen yet.
Every other count or list follows writes to a span that each node has counted before.`,
		Rounds: 5,
		Length: 200 * time.Millisecond,
		Quick:  "--datasets=1000x256 --rounds=1 --length=10ms",
		Flags: func(f *pflag.FlagSet) {
			f.StringSliceVar(&servers, "servers", []string{suite.Cairn, suite.Etcd}, "the last one is the baseline")
			f.StringSliceVar(&datasets, "datasets", []string{"1000x256", "100000x256", "20000x10000"},
				"number of keys and bytes of each value, as `KEYSxBYTES`")
			f.StringVar(&cases, "cases", "", "run only the calls that match this `regexp`")
		},
		Run: func(ctx context.Context, env *suite.Env) error {
			selected, err := regexp.Compile(cases)
			if err != nil {
				return fmt.Errorf("--cases: %w", err)
			}
			extra := fixedCalls()
			for _, text := range datasets {
				var data load.Dataset
				_, err := fmt.Sscanf(text, "%dx%d", &data.Keys, &data.ValueBytes)
				if err != nil || data.Keys < bulkKeys {
					return fmt.Errorf("--datasets: got %q, want KEYSxBYTES with at least %d keys", text, bulkKeys)
				}
				calls := slices.Concat(readCalls(), writeCalls(), historyCalls(), extra)
				calls = slices.DeleteFunc(calls, func(c call) bool { return !selected.MatchString(c.name) })
				if err := compareCalls(ctx, env, servers, data, calls); err != nil {
					return err
				}
				extra = nil
			}
			return nil
		},
	}
}

func (c call) String() string { return c.name }

func compareCalls(ctx context.Context, env *suite.Env, servers []string, data load.Dataset, calls []call) error {
	clusters, err := env.StartAll(ctx, servers)
	if err != nil {
		return err
	}
	var sessions []*session
	for _, c := range clusters {
		defer c.Stop()
		if err := data.Store(ctx, c.Clients); err != nil {
			return err
		}
		sessions = append(sessions, &session{Cluster: c, ctx: ctx, data: data})
	}
	return suite.Comparison[call, *session]{
		Title:    fmt.Sprintf("%d keys of %d bytes", data.Keys, data.ValueBytes),
		Cases:    calls,
		Subjects: sessions,
		Baseline: len(sessions) - 1,
		Measure:  func(c call, s *session, out *report.Block) error { return s.measure(c, env.Length, out) },
	}.Run(ctx, env)
}

func (s *session) measure(c call, length time.Duration, out *report.Block) error {
	if err := s.do(c.setUp); err != nil {
		return err
	}
	var total cost
	for start := time.Now(); total.runs == 0 || time.Since(start) < length; {
		timed := func(s *session) error { return total.add(s.Cluster, func() error { return c.run(s) }) }
		if err := s.do(c.prepare, timed, c.finish); err != nil {
			return err
		}
	}
	total.record(out)
	return nil
}

// do runs steps until one fails.
func (s *session) do(steps ...step) error {
	for _, next := range steps {
		if next == nil {
			continue
		}
		if err := next(s); err != nil {
			return err
		}
	}
	return nil
}

// client returns the connection for the next request.
func (s *session) client() *clientv3.Client {
	s.requests++
	return s.Clients[s.requests%len(s.Clients)]
}

// cost adds up the time of some runs, and the CPU time that the servers have used during them.
type cost struct {
	runs       int
	elapsed    time.Duration
	cpuSeconds float64
}

func (c *cost) add(servers *suite.Cluster, run func() error) error {
	before, beforeErr := servers.CPUSeconds()
	start := time.Now()
	err := run()
	c.elapsed += time.Since(start)
	after, afterErr := servers.CPUSeconds()
	c.runs++
	c.cpuSeconds += after - before
	return cmp.Or(err, beforeErr, afterErr)
}

func (c *cost) record(out *report.Block) {
	out.AddDuration("time", c.elapsed/time.Duration(c.runs))
	out.Add("CPU, ms", 1000*c.cpuSeconds/float64(c.runs))
}

// want returns an error unless a response has the expected number of something.
func want[N int | int64](what string, got N, expected int) error {
	if int(got) != expected {
		return fmt.Errorf("got %d %s, want %d", got, what, expected)
	}
	return nil
}

// errorOf drops a response.
func errorOf[R any](_ R, err error) error { return err }
