package kv

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const manyPages = 50

type console struct {
	idleLength       time.Duration
	watched, control *suite.Cluster
}

// Console returns the suite that measures the cost of open pages of the console.
func Console() suite.Suite {
	var c console
	return suite.Suite{
		Name:    "console",
		Summary: "Cost of open console pages for an idle node, and for puts (90 seconds)",
		Method: `
One node serves 0, 1 and 50 pages. The control is a second cluster that never serves a page, because a node
keeps following its cluster for a minute after the last page has closed.`,
		Rounds: 11,
		Length: 1500 * time.Millisecond,
		Quick:  "--rounds=1 --idle=2s",
		Flags: func(f *pflag.FlagSet) {
			f.DurationVar(&c.idleLength, "idle", 10*time.Second, "duration of each measurement without load")
		},
		Run: c.run,
	}
}

func (c *console) run(ctx context.Context, env *suite.Env) (err error) {
	c.control, err = env.Start(ctx, suite.Cairn, cluster.Config{Name: "control"})
	if err != nil {
		return err
	}
	c.watched, err = env.Start(ctx, suite.Cairn, cluster.Config{Name: "watched"})
	if err != nil {
		return err
	}
	if err := load.Sleep(ctx, c.idleLength); err != nil { // new clusters still move their leaders
		return err
	}
	if err := c.measureIdle(ctx, env.NewTable("CPU of an idle node", c.control.Name)); err != nil {
		return err
	}
	data := load.Dataset{Keys: 10_000, ValueBytes: 128}
	return suite.Comparison[string, *suite.Cluster]{
		Title:    "Puts from 64 clients",
		Cases:    []string{fmt.Sprint(manyPages, " pages")},
		Subjects: []*suite.Cluster{c.control, c.watched},
		Measure: func(_ string, subject *suite.Cluster, out *report.Block) error {
			ctx, closePages := context.WithCancel(ctx)
			defer closePages()
			if subject == c.watched {
				if err := c.openPages(ctx, manyPages); err != nil {
					return err
				}
			}
			return env.Measure(ctx, subject, 64, data.Put(subject.Clients), out)
		},
	}.Run(ctx, env)
}

func (c *console) measureIdle(ctx context.Context, table *report.Table) error {
	ctx, closePages := context.WithCancel(ctx)
	defer closePages()
	var ratioWithoutPages float64
	alreadyOpen := 0
	for _, pages := range []int{0, 1, manyPages} {
		if err := errors.Join(c.openPages(ctx, pages-alreadyOpen), load.Sleep(ctx, time.Second)); err != nil {
			return err
		}
		alreadyOpen = pages
		cores, err := load.Rates(ctx, c.idleLength, c.control.Nodes[0].CPUSeconds, c.watched.Nodes[0].CPUSeconds)
		if err != nil {
			return err
		}
		control, watched := 100*cores[0], 100*cores[1]
		caseName := fmt.Sprint(pages, " pages")
		table.NewBlock(caseName, c.control.Name).Add("% of a core", control)
		out := table.NewBlock(caseName, c.watched.Name)
		out.Add("% of a core", watched)
		if pages == 0 {
			ratioWithoutPages = watched / control
		} else {
			out.Add("% of a core per page", (watched-ratioWithoutPages*control)/float64(pages))
		}
	}
	return nil
}

// openPages reads n event streams from the first watched node until ctx ends, as n browsers would.
func (c *console) openPages(ctx context.Context, n int) error {
	req, err := http.NewRequestWithContext(ctx, "GET", "http://"+c.watched.Endpoints()[0]+"/console/stream", nil)
	if err != nil {
		return err
	}
	req.Header.Set("Accept", "text/event-stream")
	for range n {
		resp, err := http.DefaultClient.Do(req.Clone(ctx))
		if err != nil {
			return err
		}
		go func() {
			defer resp.Body.Close()
			_, _ = io.Copy(io.Discard, resp.Body)
		}()
		if resp.StatusCode != http.StatusOK {
			return fmt.Errorf("open a page: %s", resp.Status)
		}
	}
	return nil
}
