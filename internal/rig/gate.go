package rig

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"sync"
	"time"
)

// VaryLoad runs the clients of an application until the test ends. Every few seconds, their total rate jumps to a
// random value between minRate and maxRate requests per second. Each client calls newClient once, and makes a request
// by calling the result with the number of that request. Clients that are too slow skip requests.
func (c *Cluster) VaryLoad(minRate, maxRate float64, newClient func() func(ctx context.Context, n int)) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	c.T.Cleanup(func() {
		cancel()
		wg.Wait()
	})
	due := make(chan int, loadClients)
	for range loadClients {
		request := newClient()
		wg.Go(func() {
			for n := range due {
				request(ctx, n)
			}
		})
	}
	wg.Go(func() {
		defer close(due)
		for n := 0; ctx.Err() == nil; {
			rate := minRate * math.Pow(maxRate/minRate, rand.Float64())
			tick := time.Tick(time.Duration(float64(time.Second) / rate))
			for until := time.Now().Add(rand.N(maxLoadStep)); time.Now().Before(until) && ctx.Err() == nil; <-tick {
				select {
				case due <- n:
					n++
				default:
				}
			}
		}
	})
}

// RollOut stores a document for the cluster's group, rolls it out, and returns all that the command has printed.
func (c *Cluster) RollOut(document string, flags ...string) string {
	c.Helper()
	group, _, _ := strings.Cut(c.cfg.Shard, "/")
	_, err := Output(c.Command(document, "config", "set", group, "-f", "-"))
	c.Must(err)
	out, err := c.Command("" /* input */, append([]string{"config", "rollout", group, "--wait"}, flags...)...).
		CombinedOutput()
	var shown []string
	for line := range strings.Lines(string(out)) {
		if isVerdict(line) || strings.HasPrefix(line, "result") {
			shown = append(shown, line)
		}
	}
	c.Logf("%s\n%s", document, strings.Join(shown, ""))
	return fmt.Sprintln(string(out), err)
}

// WantRollback requires that the gate rolls a document back for a reason that contains a text.
func (c *Cluster) WantRollback(document, reason string, flags ...string) {
	c.Helper()
	_, result, _ := strings.Cut(c.RollOut(document, flags...), "\nresult")
	c.Must(Contains(result, reason, "; rolled back\n"))
}

// WantHarmless requires that the gate measures each batch of a rollout, and never raises an alarm.
func (c *Cluster) WantHarmless(document string, flags ...string) {
	c.Helper()
	out := c.RollOut(document, flags...)
	if err := Contains(out, " nodes changed\n"); err != nil {
		c.Error(err)
	}
	for line := range strings.Lines(out) {
		if isVerdict(line) && !strings.Contains(line, "its former latency") {
			c.Errorf("got %q, want a measurement", line)
		}
	}
}

// isVerdict reports whether a line of a rollout's output says that a batch has passed.
func isVerdict(line string) bool {
	return strings.HasPrefix(line, "operation") && strings.Contains(line, " passed: ") &&
		!strings.Contains(line, "windows")
}
