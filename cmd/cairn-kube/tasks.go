package main

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"github.com/cairndb/cairn/internal/warnfile"
)

// tasks runs the loops of the sidecar, and passes their lasting errors on to cairn status. It is safe for concurrent
// use.
type tasks struct {
	logCommand string // prints the log of this sidecar
	running    sync.WaitGroup

	mu       sync.Mutex
	failures map[string]failure // by task; a task whose last step has succeeded has none
}

type failure struct {
	since time.Time // the end of the first step in a row that has failed
	cause string    // the error of the last one
	next  string    // what the operator should do
}

func newTasks(r *release) *tasks {
	return &tasks{
		logCommand: fmt.Sprintf("kubectl logs -n %s %s -c sidecar", r.namespace, r.pod),
		failures:   map[string]failure{},
	}
}

// start calls step at an interval until ctx ends. task completes the phrase "the sidecar cannot".
func (t *tasks) start(ctx context.Context, task string, interval time.Duration, step func(context.Context) error) {
	t.running.Go(func() {
		for ticks := time.Tick(interval); ctx.Err() == nil; {
			limited, cancel := context.WithTimeout(ctx, stepTimeout)
			err := step(limited)
			cancel()
			if t.record(task, err) && ctx.Err() == nil {
				slog.Warn("step failed", "task", task, "error", err)
			}
			select {
			case <-ticks:
			case <-ctx.Done():
			}
		}
	})
}

// record stores the result of a step, and reports whether it is a new error.
func (t *tasks) record(task string, err error) (isNew bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if err == nil {
		delete(t.failures, task)
		return false
	}
	f := failure{since: time.Now(), cause: err.Error(), next: t.logCommand}
	if apierrors.IsNotFound(err) || apierrors.IsForbidden(err) {
		f.next = "repeat the Helm command, which restores the chart's objects and permissions"
	}
	previous, wasFailing := t.failures[task]
	if wasFailing {
		f.since = previous.since
	}
	t.failures[task] = f
	return f != previous
}

// warnings describes the tasks that have been failing for warnAfter.
func (t *tasks) warnings() (all []warnfile.Warning) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, task := range slices.Sorted(maps.Keys(t.failures)) {
		if f := t.failures[task]; time.Since(f.since) >= warnAfter {
			oneLine := strings.ReplaceAll(f.cause, "\n", "; ")
			cause := fmt.Sprintf("its sidecar cannot %s: %.*s", task, maxCauseLength, oneLine)
			all = append(all, warnfile.Warning{Cause: cause, Next: f.next})
		}
	}
	return all
}

// report passes the warnings to the node. It must be called well within warnfile.MaxAge, even if nothing has changed.
func (t *tasks) report(context.Context) error { return warnfile.Write(warningsFile, t.warnings()) }
