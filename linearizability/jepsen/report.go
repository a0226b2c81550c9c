package jepsen

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/growth"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/oracle"
)

// ReportVersion is the version of Report's JSON encoding. Within a version, fields are only added.
const ReportVersion = 1

// Report is the result of a run. It is written as summary.json and index.html.
type Report struct {
	Version   int       `json:"version"`
	Name      string    `json:"name"`
	Passed    bool      `json:"passed"`
	Failures  []Failure `json:"failures"` // the first maxFailures failures
	Seed      uint64    `json:"seed"`
	Started   time.Time `json:"started"`
	Seconds   float64   `json:"seconds"` // from the start of the first client to the end of the last check
	Nodes     int       `json:"nodes"`
	Clients   int       `json:"clients"`
	Workloads []string  `json:"workloads"`
	Limits    Limits    `json:"limits"`
	// Operations counts the operations of clients, including setups and final reads. Checked is the number of
	// operations passed to checkers.
	Operations   Counts  `json:"operations"`
	Checked      int     `json:"checked"`
	CheckSeconds float64 `json:"check_seconds"`
	// Events is the number of checked watch events.
	Events int64 `json:"watch_events"`

	Changes cluster.Changes `json:"changes"` // range changes by nemeses
	Ranges  int             `json:"ranges"`  // number of ranges at the end

	Situations linearizability.Reach `json:"situations,omitempty"`

	NemesisOperations map[string]*cluster.OperationCounts `json:"acts,omitempty"` // by nemesis
	Stages            []StageReport                       `json:"stages"`
	Skipped           []Skip                              `json:"skipped"`

	Growth []*growth.Quantity `json:"growth,omitempty"` // the measurements of an endurance run
	Roles  *cluster.Roles     `json:"roles,omitempty"`
	Cuts   cluster.CutTotals  `json:"cuts,omitempty"`
	Judged oracle.Totals      `json:"judged,omitempty"`

	Bands   []Band       `json:"bands"`
	Leaders []LeaderMark `json:"leaders"`
	Points  []Point      `json:"points"`
	Logs    []string     `json:"logs"` // files in the report folder
}

// wholeRun is the stage number of a failure that belongs to no single stage.
const wholeRun = -1

// Failure is a reason why a run has failed.
type Failure struct {
	Stage   int    `json:"stage"` // number of the stage, or wholeRun
	Checker string `json:"checker"`
	What    string `json:"what"`
}

// StageReport is the result of a stage.
type StageReport struct {
	Number     int           `json:"number"`
	Name       string        `json:"name"`
	Class      string        `json:"class"`
	From       float64       `json:"from"` // seconds since the start of the run
	To         float64       `json:"to"`
	Operations Counts        `json:"operations"`
	Batched    uint64        `json:"batched"`  // the operations that were sent on streams of batches
	Combined   uint64        `json:"combined"` // those of them that shared a batch with others during a fault
	Checked    int           `json:"checked"`
	Check      float64       `json:"check_seconds"`
	Events     int64         `json:"watch_events"`
	Rounds     []RoundReport `json:"rounds"`
	// QuietRate is the number of successful operations per second outside of rounds.
	QuietRate float64         `json:"quiet_rate"`
	FaultRate float64         `json:"fault_rate"` // during faults; 0 for a stage without faults
	Recovery  float64         `json:"recovery"`   // longest recovery of its rounds, in seconds
	Verdict   string          `json:"verdict"`    // pass or fail
	History   string          `json:"history"`    // a file in the report folder
	Pictures  []string        `json:"pictures"`   // files in the report folder
	Changes   cluster.Changes `json:"changes"`    // range changes by nemeses
}

// RoundReport is the result of one round. Times are in seconds since the start of the run.
type RoundReport struct {
	What      string  `json:"what"`
	Begin     float64 `json:"begin"`
	Heal      float64 `json:"heal"`      // start of the heal
	Healed    float64 `json:"healed"`    // end of the heal
	Recovered float64 `json:"recovered"` // all clients and all nodes work again
	Rate      float64 `json:"rate"`      // operations per second between Begin and Healed
}

// Band is a fault on the timeline.
type Band struct {
	From float64 `json:"from"`
	To   float64 `json:"to"`
	Name string  `json:"name"`
	What string  `json:"what"`
}

// LeaderMark records that a node became the leader of the default keyspace. Node is -1 if the leader is unknown.
type LeaderMark struct {
	At   float64 `json:"at"`
	Node int     `json:"node"`
}

// Limits are the thresholds for a successful run.
type Limits struct {
	// Rate is the minimum number of successful operations per second in stage 0, which has no faults.
	Rate float64 `json:"rate"`
	// QuietRate is the minimum number of successful operations per second between the faults of the other stages.
	QuietRate float64 `json:"quiet_rate"`
	// Recovery is the maximum time from the end of a fault until all clients and all nodes work again.
	Recovery time.Duration `json:"recovery"`
}

// maxFailures limits the number of recorded failures.
const maxFailures = 50

func (r *Report) fail(stage int, checker, format string, args ...any) {
	if len(r.Failures) < maxFailures {
		r.Failures = append(r.Failures, Failure{stage, checker, fmt.Sprintf(format, args...)})
	}
}

// failFirst records a failure that is the likely cause of all others, such as the crash of a node.
func (r *Report) failFirst(stage int, checker, what string) {
	r.Failures = slices.Insert(r.Failures[:min(len(r.Failures), maxFailures-1)], 0, Failure{stage, checker, what})
}

// failed reports whether a stage has a failure.
func (r *Report) failed(stage int) bool {
	for _, f := range r.Failures {
		if f.Stage == stage {
			return true
		}
	}
	return false
}

// File names in the report folder.
const (
	summaryFile  = "summary.json"
	pageFile     = "index.html"
	timelineFile = "timeline.svg"
	curvesFile   = "endurance.svg"
)

// write writes the report to its folder.
func (r *Report) write(dir string) error {
	data, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return fmt.Errorf("report: %w", err)
	}
	page, err := r.page()
	if err != nil {
		return fmt.Errorf("report: %w", err)
	}
	svg, err := r.timeline()
	if err != nil {
		return fmt.Errorf("report: %w", err)
	}
	for name, content := range map[string][]byte{summaryFile: append(data, '\n'), pageFile: page, timelineFile: svg} {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o644); err != nil {
			return fmt.Errorf("report: %w", err)
		}
	}
	return nil
}

// Lasted returns the duration of the fault in seconds, without the heal.
func (r RoundReport) Lasted() float64 { return r.Heal - r.Begin }

// Healing returns the duration of the heal in seconds.
func (r RoundReport) Healing() float64 { return r.Healed - r.Heal }

// Recovery returns the time in seconds from the end of the heal until all clients and all nodes worked again.
func (r RoundReport) Recovery() float64 { return r.Recovered - r.Healed }

// addViolations records each violation as a failure of a stage.
func (r *Report) addViolations(stage int, all []linearizability.Violation) {
	for _, v := range all {
		r.fail(stage, v.Checker, "%s", v.What)
	}
}
