// Package report collects the figures of a benchmark, and prints them as tables or as JSON.
//
// A table compares subjects, such as Cairn and etcd, in several cases, such as puts from 1 and from 64 clients. One
// measurement of a subject in a case is a block. The table shows the median and the range of each metric over the
// blocks, and the ratios of each subject to a baseline.
package report

import (
	"math"
	"slices"
	"time"
)

// Report is the result of a suite. It is not safe for concurrent use.
type Report struct {
	Command string    `json:"command"`
	Date    time.Time `json:"date"`
	Machine string    `json:"machine"`
	Seed    uint64    `json:"seed"`
	Tables  []*Table  `json:"tables"`
}

// Table is a set of blocks that are compared with each other.
type Table struct {
	Title    string   `json:"title"`
	Baseline string   `json:"baseline,omitempty"` // the subject that is the divisor of all ratios, if any
	Rows     []Row    `json:"rows"`               // computed from Blocks when the report is written
	Blocks   []*Block `json:"blocks"`

	// Cases and Subjects order the rows and the columns. NewBlock appends the names that are missing.
	Cases    []string `json:"cases"`
	Subjects []string `json:"subjects"`
}

// Block is one measurement of a subject in a case.
type Block struct {
	Case       string   `json:"case"`
	Subject    string   `json:"subject"`
	Figures    []Figure `json:"figures"`
	FirstError string   `json:"first_error,omitempty"`
}

// Figure is the value of a metric in one block.
type Figure struct {
	Metric  string  `json:"metric"` // includes the unit
	Value   float64 `json:"value"`
	isCount bool
}

// NewTable adds a table. It shows no ratios if baseline is empty.
func (r *Report) NewTable(title, baseline string) *Table {
	table := &Table{Title: title, Baseline: baseline}
	r.Tables = append(r.Tables, table)
	return table
}

// NewBlock adds an empty block.
func (t *Table) NewBlock(caseName, subject string) *Block {
	block := &Block{Case: caseName, Subject: subject}
	t.Blocks = append(t.Blocks, block)
	t.Cases = appendMissing(t.Cases, caseName)
	t.Subjects = appendMissing(t.Subjects, subject)
	return block
}

// Add records a figure. It ignores the result of a division by zero.
func (b *Block) Add(metric string, value float64) {
	if !math.IsNaN(value) && !math.IsInf(value, 0) {
		b.Figures = append(b.Figures, Figure{Metric: metric, Value: value})
	}
}

// AddDuration records a duration in milliseconds.
func (b *Block) AddDuration(name string, d time.Duration) { b.Add(name+", ms", d.Seconds()*1000) }

// AddQuantiles records the median, the 99th percentile and the maximum of durations, if there are any.
func (b *Block) AddQuantiles(name string, durations []time.Duration) {
	if len(durations) > 0 {
		b.AddDuration(name+" p50", Quantile(durations, 0.5))
		b.AddDuration(name+" p99", Quantile(durations, 0.99))
		b.AddDuration(name+" max", Quantile(durations, 1))
	}
}

// Count records a number of events. The table shows the sum over all blocks, because a median would hide rare events.
func (b *Block) Count(metric string, n int) {
	b.Figures = append(b.Figures, Figure{Metric: metric, Value: float64(n), isCount: true})
}

// CountIf records one event if it has happened, and none otherwise.
func (b *Block) CountIf(metric string, happened bool) {
	if happened {
		b.Count(metric, 1)
	} else {
		b.Count(metric, 0)
	}
}

// CountErrors records the number of failed operations, and the first error.
func (b *Block) CountErrors(metric string, errs []error) {
	b.Count(metric, len(errs))
	if len(errs) > 0 && b.FirstError == "" {
		b.FirstError = errs[0].Error()
	}
}

func appendMissing(names []string, name string) []string {
	if slices.Contains(names, name) {
		return names
	}
	return append(names, name)
}
