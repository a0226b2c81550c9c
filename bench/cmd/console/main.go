// Command console measures what open pages of the console cost a node. It compares two clusters, because a node follows its cluster for a minute after the
// last page has closed. README.md describes the method.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/bench/closedloop"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/peer"
)

const (
	manyPages = 50
	// settle is the time that new clusters get to finish moving their replicas.
	settle = 8 * time.Second
)

type options struct {
	cairn        string
	rounds       int
	idle, length time.Duration
}

// clusters are the one that gets pages, and the one that never does.
type clusters struct{ watched, control *peer.Cluster }

func main() {
	var o options
	flag.StringVar(&o.cairn, "cairn", "../bin/cairn", "`path` of Cairn's binary")
	flag.DurationVar(&o.idle, "idle", 10*time.Second, "duration of each of the three measurements without load")
	flag.IntVar(&o.rounds, "rounds", 11, "number of blocks of writes for each cluster")
	flag.DurationVar(&o.length, "length", 1500*time.Millisecond, "duration of a block")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "console:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, o options) (err error) {
	dir, err := filepath.Abs("out/console")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	var c clusters
	for name, cluster := range map[string]**peer.Cluster{"watched": &c.watched, "control": &c.control} {
		if *cluster, err = peer.Start(ctx, name, peer.Cairn{Path: o.cairn}, filepath.Join(dir, name)); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, (*cluster).Stop()) }()
	}
	if err := wait(ctx, settle); err != nil {
		return err
	}
	if err := c.measureIdle(ctx, o.idle); err != nil {
		return err
	}
	return c.measureWrites(ctx, o)
}

// measureIdle prints the CPU of the node that serves the pages. The other cluster shows how much of a change is the machine's.
func (c clusters) measureIdle(ctx context.Context, length time.Duration) error {
	fmt.Println("pages  node, % of a core  control  added per page")
	var ratio float64 // of the two nodes without pages
	for _, pages := range []int{0, 1, manyPages} {
		closePages, err := openPages(ctx, c.watched, pages)
		if err != nil {
			return err
		}
		watched, control, err := c.cpu(ctx, length)
		if closePages(); err != nil {
			return err
		}
		if pages == 0 {
			ratio = watched / control
		}
		fmt.Printf("%5d  %17.3f  %7.3f  %14.3f\n", pages, watched, control, (watched-ratio*control)/float64(max(pages, 1)))
	}
	return nil
}

// cpu returns the percentage of a core that the first node of each cluster uses.
func (c clusters) cpu(ctx context.Context, length time.Duration) (watched, control float64, err error) {
	var used [2]time.Duration
	for _, step := range []struct{ wait, sign time.Duration }{{time.Second, -1}, {length, 1}} { // the first second is for opening the pages
		if err := wait(ctx, step.wait); err != nil {
			return 0, 0, err
		}
		for i, cluster := range []*peer.Cluster{c.watched, c.control} {
			all, err := cluster.Usages()
			if err != nil {
				return 0, 0, err
			}
			used[i] += step.sign * all[0].CPU
		}
	}
	return 100 * used[0].Seconds() / length.Seconds(), 100 * used[1].Seconds() / length.Seconds(), nil
}

func (c clusters) measureWrites(ctx context.Context, o options) error {
	var p99 [2][]float64
	var ratios []float64
	for round := range o.rounds {
		for _, i := range rand.Perm(2) {
			ms, err := block(ctx, []*peer.Cluster{c.control, c.watched}[i], i*manyPages, o.length)
			if err != nil {
				return err
			}
			p99[i] = append(p99[i], ms)
		}
		ratios = append(ratios, p99[1][round]/p99[0][round])
	}
	fmt.Printf("p99 of puts: %.2f ms without pages, %.2f ms with %d; ratio: median %.2f (lowest round %.2f, highest %.2f)\n",
		median(p99[0]), median(p99[1]), manyPages, median(ratios), slices.Min(ratios), slices.Max(ratios))
	return nil
}

// block returns the p99 of one block of puts, in milliseconds.
func block(ctx context.Context, c *peer.Cluster, pages int, length time.Duration) (p99 float64, err error) {
	closePages, err := openPages(ctx, c, pages)
	if err != nil {
		return 0, err
	}
	defer closePages()
	cfg := load.Config{
		Config:    closedloop.Config{Clients: 64, Warmup: 300 * time.Millisecond, Length: length, Timeout: 10 * time.Second, Seed: rand.Uint64()},
		Endpoints: c.Endpoints, Op: load.Put, Conns: 6, Keys: 10_000, ValueBytes: 128,
	}
	err = load.Run(ctx, cfg, func(e closedloop.Event) error {
		if e.Report == nil {
			return nil
		}
		if p99 = e.Report.P99.Seconds() * 1000; e.Report.Errors > 0 {
			return fmt.Errorf("%s: %d puts failed, the first with: %s", c.Name, e.Report.Errors, e.Report.FirstError)
		}
		return nil
	})
	return p99, err
}

// openPages reads n streams of the cluster's first node, as n browsers would.
func openPages(ctx context.Context, c *peer.Cluster, n int) (closeAll func(), err error) {
	ctx, cancel := context.WithCancel(ctx)
	for range n {
		if err := openPage(ctx, strings.TrimPrefix(c.Endpoints[0], "http://")); err != nil {
			cancel()
			return nil, err
		}
	}
	return cancel, nil
}

func openPage(ctx context.Context, address string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/console/stream", nil)
	if err != nil {
		return err
	}
	req.Header.Set("Accept", "text/event-stream")
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	if resp.StatusCode != http.StatusOK {
		return errors.Join(fmt.Errorf("open a page: %s", resp.Status), resp.Body.Close())
	}
	go func() {
		defer resp.Body.Close()
		_, _ = io.Copy(io.Discard, resp.Body) // ends with ctx
	}()
	return nil
}

func wait(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }
