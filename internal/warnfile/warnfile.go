// Package warnfile lets a program that runs beside a node, such as the sidecar on Kubernetes, add its problems to
// cairn status. The program rewrites a file, which the node reads. A program that has ended or hangs cannot say so, so
// the node also reports a file that has become old.
package warnfile

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/platform"
)

const (
	// MaxAge is the time within which the program must write the file again. It outlasts a restart of that program.
	MaxAge = time.Minute
	// readInterval is how often the node reads the file.
	readInterval = time.Second
	// maxBytes limits the file, whose content is a part of each status of the node.
	maxBytes = 64 << 10
)

// Warning is an element of the JSON array in the file.
type Warning struct {
	Cause string `json:"cause"` // what is wrong
	Next  string `json:"next"`  // what the operator should do
}

// Write replaces the file atomically.
func Write(path string, warnings []Warning) error {
	text, err := json.Marshal(append([]Warning{}, warnings...))
	if err != nil {
		return err
	}
	return platform.WriteFile(path, text, 0o640)
}

// Reader has the latest content of a file. It is safe for concurrent use.
type Reader struct {
	path   string
	latest atomic.Pointer[content]
}

type content struct {
	warnings  []Warning
	modified  time.Time // of the file; it is only compared with the next one, so a jump of the clock does no harm
	changedAt time.Time // when the reader last found a new valid version, or else when it was created
	err       error     // of the latest attempt to read
}

// Watch returns a Reader that reads the file in the background until ctx ends.
func Watch(ctx context.Context, path string) *Reader {
	r := &Reader{path: path}
	r.latest.Store(&content{changedAt: time.Now()})
	go func() {
		for ticks := time.Tick(readInterval); ctx.Err() == nil; <-ticks {
			r.refresh()
		}
	}()
	return r
}

// Warnings returns the warnings in the file, or one about the file if it is older than MaxAge. It does not block.
func (r *Reader) Warnings() (all []*clusterpb.Warning) {
	c := r.latest.Load()
	if age := time.Since(c.changedAt); age > MaxAge {
		cause := fmt.Sprintf("its sidecar has not written %s for %s", r.path, age.Round(time.Second))
		if c.err != nil {
			cause += ": " + c.err.Error()
		}
		return []*clusterpb.Warning{{Kind: "sidecar", Cause: cause, Next: "check that it runs, and read its log"}}
	}
	for _, w := range c.warnings {
		all = append(all, &clusterpb.Warning{Kind: "sidecar", Cause: w.Cause, Next: w.Next})
	}
	return all
}

func (r *Reader) refresh() {
	c := *r.latest.Load()
	warnings, modified, err := read(r.path)
	c.err = err
	if err == nil && !modified.Equal(c.modified) {
		c = content{warnings: warnings, modified: modified, changedAt: time.Now()}
	}
	r.latest.Store(&c)
}

func read(path string) (warnings []Warning, modified time.Time, _ error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, modified, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, modified, err
	}
	err = json.NewDecoder(io.LimitReader(f, maxBytes)).Decode(&warnings)
	return warnings, info.ModTime(), err
}
