// Package valkey measures what it costs a Valkey server to be managed by Cairn.
package valkey

import (
	"bytes"
	"context"
	"encoding/csv"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const method = `
Three network namespaces each have a Cairn node with default settings, its agent, and two servers. One is a
copy of a shard. The other is unmanaged: it has the same valkey.conf, but neither the fencing module nor an
agent. Both primaries are on the same machine, have two replicas, and save no snapshots.

A block is one run of valkey-benchmark with 50 clients and 100,000 keys. The nodes and the agents also run
during the blocks of the unmanaged server, so a second table shows their CPU time, without clients.

The suite needs a C compiler, and Valkey: see tools/install-valkey.sh.`

const (
	keys = 100_000
	// pipelineFactor multiplies the requests of a block with pipelining, so that it takes about as long as one without.
	pipelineFactor = 8
	// idleBlocks and idleLength give the measurement without clients enough of the kernel's ticks of 10 ms.
	idleBlocks = 3
	idleLength = 5 * time.Second
)

// workload is a case of the comparison.
type workload struct {
	command  string
	pipeline int
}

func (w workload) String() string { return fmt.Sprintf("%s, pipeline of %d", w.command, w.pipeline) }

type benchmark struct {
	*suite.Env
	requests  int
	pipelines []int
}

// Suite returns the suite.
func Suite() suite.Suite {
	var b benchmark
	return suite.Suite{
		Name:            "valkey",
		Summary:         "Rate of Valkey under Cairn, compared with an unmanaged server (root; 4 minutes)",
		Method:          method,
		Rounds:          21,
		Quick:           "--rounds=1 --requests=5000",
		SandboxPrograms: []string{suite.Cairn, agentProgram},
		Flags: func(f *pflag.FlagSet) {
			f.IntVar(&b.requests, "requests", 30_000,
				fmt.Sprintf("number of requests in a block; %d times as many with pipelining", pipelineFactor))
			f.IntSliceVar(&b.pipelines, "pipelines", []int{1, 16}, "numbers of requests that a client sends at once")
		},
		Run: b.run,
	}
}

func (b *benchmark) run(ctx context.Context, env *suite.Env) error {
	b.Env = env
	s, err := startServers(ctx, env) // the end of the sandbox stops them
	if err != nil {
		return err
	}
	comparison := suite.Comparison[workload, *primary]{
		Title:    "valkey-benchmark",
		Subjects: []*primary{s.unmanaged, s.managed},
		Measure:  func(w workload, p *primary, out *report.Block) error { return b.measure(ctx, w, p, out) },
	}
	for _, pipeline := range b.pipelines {
		comparison.Cases = append(comparison.Cases, workload{"SET", pipeline}, workload{"GET", pipeline})
	}
	for _, p := range comparison.Subjects {
		if _, err := p.benchmark(ctx, workload{"SET", 100}, keys, "--sequential"); err != nil {
			return err
		}
	}
	if err := comparison.Run(ctx, env); err != nil {
		return err
	}
	return b.measureIdle(ctx, s)
}

func (b *benchmark) measure(ctx context.Context, w workload, p *primary, out *report.Block) error {
	requests := b.requests
	if w.pipeline > 1 {
		requests *= pipelineFactor
	}
	before, err := p.cpuSeconds(ctx)
	if err != nil {
		return err
	}
	rate, err := p.benchmark(ctx, w, requests)
	if err != nil {
		return err
	}
	after, err := p.cpuSeconds(ctx)
	out.Add("ops/s", rate)
	out.Add("primary's CPU µs/op", 1e6*(after-before)/float64(requests))
	return err
}

func (b *benchmark) measureIdle(ctx context.Context, s *servers) error {
	table := b.NewTable("Without clients", "")
	for range min(b.Rounds, idleBlocks) {
		rates, err := load.Rates(ctx, idleLength, cpuOf(s.nodes), cpuOf(s.agents))
		if err != nil {
			return err
		}
		block := table.NewBlock("each machine", suite.Cairn)
		block.Add("node, cores", rates[0]/cluster.Size)
		block.Add("agent, cores", rates[1]/cluster.Size)
	}
	return nil
}

func cpuOf(pids []int) load.Counter {
	return func() (float64, error) {
		usage, err := cluster.UsageOf(pids...)
		return usage.CPUSeconds, err
	}
}

// benchmark runs valkey-benchmark, which fails if the server refuses a request, and returns the requests per second.
func (p *primary) benchmark(ctx context.Context, w workload, requests int, flags ...string) (float64, error) {
	output, err := cluster.Output(ctx, program("valkey-benchmark"), append([]string{
		"-h", p.host, "-p", p.port, "-a", password, "--csv",
		"-t", w.command, "-P", strconv.Itoa(w.pipeline), "-n", strconv.Itoa(requests), "-r", strconv.Itoa(keys),
	}, flags...)...)
	if err != nil {
		return 0, err
	}
	rows, err := csv.NewReader(bytes.NewReader(output)).ReadAll()
	if err != nil || len(rows) != 2 || len(rows[0]) < 2 || rows[0][1] != "rps" {
		return 0, errors.Join(err, fmt.Errorf("valkey-benchmark has printed %q, want one rate", output))
	}
	return strconv.ParseFloat(rows[1][1], 64)
}
