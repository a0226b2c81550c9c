package demo

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"strings"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/platform"
)

// exitLostWrite is the exit code of a demo whose database has lost an acknowledged write.
const exitLostWrite = 3

var errNoReport = errors.New("the clients cannot read all their writes back, because a shard does not answer")

// load is a running "shardkv verify": clients that write, and read each acknowledged write back.
type load struct {
	requests io.Writer
	reports  chan report // is closed when the process has ended
	failure  error       // why it has ended; valid once reports is closed
	awaited  int         // reports that were requested, but not received
	stop     func()
}

// report is what the clients have seen in some period.
type report struct {
	Acknowledged int           `json:"acknowledged"`
	Failed       int           `json:"failed"`
	LongestPause time.Duration `json:"longest_pause_nanos"`
	Lost         []string      `json:"lost"`
}

// startLoad starts the clients. The caller must call stop.
func (d *embedded) startLoad() (*load, error) {
	c := exec.Command(d.program, "verify", "--certs=", "--cairn", strings.Join(addressesOf(d.list(anyProcess)), ","))
	var stderr strings.Builder
	c.SysProcAttr, c.Stderr = platform.DependentChild(), &stderr
	requests, errIn := c.StdinPipe()
	answers, errOut := c.StdoutPipe()
	if err := errors.Join(errIn, errOut); err != nil {
		return nil, err
	}
	if err := c.Start(); err != nil {
		return nil, err
	}
	l := &load{requests: requests, reports: make(chan report)}
	l.stop = func() {
		_ = c.Process.Kill() // it may have ended
		for range l.reports {
		}
	}
	go func() {
		defer close(l.reports)
		for in := json.NewDecoder(answers); l.failure == nil; {
			var r report
			if err := in.Decode(&r); err != nil {
				_ = c.Process.Kill() // it has ended, unless its output is invalid
				l.failure = fmt.Errorf("the load has ended: %w\n%s", errors.Join(c.Wait(), err), &stderr)
			} else {
				l.reports <- r
			}
		}
	}()
	return l, nil
}

// check makes the clients read all their keys, and returns what they have seen since the previous call. That needs
// every shard, so it waits for the end of an outage. If ctx ends first, the next call includes the period.
func (l *load) check(ctx context.Context) (sum report, _ error) {
	l.awaited++
	_, _ = io.WriteString(l.requests, "\n") // if the load has ended, reports is closed
	for ; l.awaited > 0; l.awaited-- {
		select {
		case r, ok := <-l.reports:
			if !ok {
				return sum, l.failure
			}
			sum.add(r)
		case <-ctx.Done():
			return sum, errNoReport
		}
	}
	return sum, nil
}

func (r *report) add(other report) {
	r.Acknowledged += other.Acknowledged
	r.Failed += other.Failed
	r.LongestPause = max(r.LongestPause, other.LongestPause)
	r.Lost = append(r.Lost, other.Lost...)
}

// verdict returns an error if a write was lost.
func (r *report) verdict() error {
	if len(r.Lost) == 0 {
		return nil
	}
	return cli.ExitErrorf(exitLostWrite, "THE DATABASE HAS LOST %s, such as:\n  %s",
		cli.Plural(len(r.Lost), "ACKNOWLEDGED WRITE", "ACKNOWLEDGED WRITES"),
		strings.Join(r.Lost[:min(len(r.Lost), shownLosses)], "\n  "))
}

func (r *report) String() string {
	return fmt.Sprintf("%d writes acknowledged, %d lost, %s failed, longest pause %.2f s",
		r.Acknowledged, len(r.Lost), cli.Plural(r.Failed, "request", "requests"), r.LongestPause.Seconds())
}
