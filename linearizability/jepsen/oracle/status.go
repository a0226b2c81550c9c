package oracle

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// status is the answer of cairn status at one node. Its exported fields are those of the command's output.
type status struct {
	Green    bool `json:"promises_kept"`
	Promises []promise
	Problems []struct{ Cause string }

	node  string
	asked time.Time
	err   error // the command has failed, which is not green
}

// promise is what a status says about a keyspace or a group.
type promise struct {
	Name, Summary        string
	Kept                 bool
	Unknown, Unavailable struct{ Count int }
}

// askStatus runs cairn status at a random node.
func (o *oracle) askStatus(ctx context.Context) *status {
	n := o.anyNode()
	s := &status{node: n.Name, asked: time.Now()}
	out, err := o.cluster.RunCLIAt(ctx, n, "status -o json")
	if err == nil {
		err = json.Unmarshal([]byte(out), s)
	}
	s.err = err
	return s
}

// vouchesFor reports whether any part of a status would make an operator believe that a keyspace is healthy.
func (s *status) vouchesFor(keyspace string) bool {
	isKept := func(p promise) bool { return p.Name == keyspace && p.Kept }
	return s.err == nil && (s.Green || len(s.Problems) == 0 || slices.ContainsFunc(s.Promises, isKept))
}

// explains reports whether a status, which may be nil, names a cause, and counts the shards that are down. While
// Cairn's own ranges are down, a status may be unable to count anything.
func (o *oracle) explains(s *status) bool {
	if s == nil || len(s.Problems) == 0 {
		return false
	}
	down := 0
	for _, shard := range o.shards {
		if !shard.serves {
			down++
		}
	}
	return !o.ownRangesHaveQuorums() || slices.ContainsFunc(s.Promises, func(p promise) bool {
		return p.Name == cluster.GroupName && p.Unavailable.Count == down && p.Unknown.Count == 0
	})
}

func (s *status) String() string {
	switch {
	case s == nil:
		return "the status was not read"
	case s.err != nil:
		return fmt.Sprintf("the status at %s fails: %v", s.node, s.err)
	}
	var lines []string
	for _, p := range s.Promises {
		if !p.Kept || p.Name == cluster.GroupName {
			lines = append(lines, p.Name+": "+p.Summary)
		}
	}
	return fmt.Sprintf("the status at %s has promises_kept=%t, %q, and the problems %q",
		s.node, s.Green, lines, s.Problems)
}
