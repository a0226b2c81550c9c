package jepsen

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/workloads"
)

// CheckResult is the result of checking a history file. In its JSON encoding, fields are only added.
type CheckResult struct {
	File       string   `json:"file"`
	Workloads  []string `json:"workloads"`
	Operations Counts   `json:"operations"`
	Seconds    float64  `json:"seconds"`
	// Damage is the error that ended the reading of the file. It is empty if the file was read completely.
	Damage     string    `json:"damage"`
	Violations []Failure `json:"violations"`
}

// Check runs the checkers on a history file. The keys in the file determine the workloads. If the file is truncated or
// corrupt, Check uses the readable part. It returns an error if nothing was checked.
func Check(in io.Reader) (*CheckResult, error) {
	h, damage := linearizability.ReadHistory(in)
	if h == nil {
		return nil, damage
	}
	works, stage, err := workloadsOf(h)
	if err != nil {
		return nil, err
	}
	out := &CheckResult{Operations: countOutcomes(h.Ops)}
	for _, w := range works {
		out.Workloads = append(out.Workloads, w.name)
	}
	if damage != nil {
		out.Damage = damage.Error()
	}
	start := time.Now()
	for _, v := range findViolations(works, h) {
		if len(out.Violations) < maxFailures {
			out.Violations = append(out.Violations, Failure{stage, v.Checker, describe(v)})
		}
	}
	out.Seconds = time.Since(start).Seconds()
	return out, nil
}

var errNoWorkload = errors.New("no key belongs to a workload: this is not the history of a run")

// workloadsOf returns the workloads of the last stage in the history. Keys of earlier stages are from writes with an
// unknown outcome.
func workloadsOf(h *linearizability.History) (works []*stageWorkload, stage int, err error) {
	stage = -1
	var found, observers []string
	keyspaceOf := make(map[string]cluster.Keyspace) // by workload
	for _, op := range h.Ops {
		if name := observerOf(op.Request); name != "" && !slices.Contains(observers, name) {
			observers = append(observers, name)
		}
		key := cluster.FirstKey(op.Request)
		var number int
		if _, err := fmt.Sscanf(key, "s%d/", &number); err != nil {
			continue
		}
		name, _, ok := strings.Cut(strings.TrimPrefix(key, stagePrefix(number)), "/")
		if !ok || number < stage {
			continue
		}
		if number > stage {
			stage, found = number, nil
		}
		if !slices.Contains(found, name) {
			found = append(found, name)
		}
		keyspaceOf[name] = cluster.Keyspace{ID: base.KeyspaceID(op.Keyspace)}
	}
	for _, name := range observers {
		found, keyspaceOf[name] = append(found, name), cluster.Keyspace{ID: base.KeyspaceSys}
	}
	if len(found) == 0 {
		return nil, 0, errNoWorkload
	}
	slices.Sort(found)
	for _, name := range found {
		kind, ok := workloads.Named(name)
		if !ok {
			return nil, 0, fmt.Errorf("stage %d: unknown workload %s: the history was written by another version",
				stage, name)
		}
		prefix := stagePrefix(stage) + name + "/"
		works = append(works, &stageWorkload{
			name:     name,
			prefix:   prefix,
			keyspace: keyspaceOf[name],
			workload: kind.New(prefix, 0 /* size */),
		})
	}
	return works, stage, nil
}

// observerOf returns the name of the workload that sends req, if req lists nodes or ranges. These requests have no key
// from which the workload could be derived. It returns "" for other requests.
func observerOf(req proto.Message) string {
	switch req.(type) {
	case *clusterpb.ListNodesRequest:
		return "liveness"
	case *clusterpb.ListRangesRequest:
		return "placement"
	}
	return ""
}
