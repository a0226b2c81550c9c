package splitprobe

import (
	"fmt"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/shard"
)

// Record is one line of a probe's output. Its Kind determines which fields are set.
type Record struct {
	Kind     Kind
	Shard    shard.ID
	Span     shard.Span
	Epoch    shard.Epoch
	Position shard.Position
	At       time.Duration // on a clock that all probes share
	Text     string
}

// Kind is the kind of a Record.
type Kind string

// The first four kinds describe a leader, with its Shard, Span and Epoch.
const (
	Opening   Kind = "opening"    // Lead was called when the copy's log ended at Position
	Opened    Kind = "opened"     // Lead has succeeded
	FirstHeld Kind = "first-held" // the copy had its lease at some time <= At
	LastHeld  Kind = "last-held"  // the copy had its lease at some time >= At
	Copies    Kind = "copies"     // Text lists the shards of which the storage has a copy
	Disturbed Kind = "disturbed"  // a Fault has affected the Step in Text
)

const (
	recordPrefix = "probe: "
	recordFormat = recordPrefix + "%s shard=%d span=%q..%q epoch=%d position=%d/%d at=%d %q"
)

func (r Record) String() string {
	return fmt.Sprintf(recordFormat,
		r.Kind, r.Shard, r.Span.Start, r.Span.End, r.Epoch, r.Position.Epoch, r.Position.Offset, r.At, r.Text)
}

// parse reverses Record.String. It returns false for other lines of a log.
func parse(line string) (r Record, ok bool) {
	if !strings.HasPrefix(line, recordPrefix) {
		return r, false
	}
	_, err := fmt.Sscanf(line, recordFormat,
		&r.Kind, &r.Shard, &r.Span.Start, &r.Span.End, &r.Epoch, &r.Position.Epoch, &r.Position.Offset, &r.At, &r.Text)
	return r, err == nil
}

// now reads a clock that no fault changes. All simulated machines share it, as do the real processes of a test.
func now() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC_RAW, &t) // fails only for an unknown clock
	return time.Duration(t.Nano())
}
