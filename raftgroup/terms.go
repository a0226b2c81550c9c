package raftgroup

import (
	"slices"
	"sort"
)

// Terms maps log indexes to terms. It stores runs of equal terms, of which there are few. The zero value is empty.
type Terms struct{ runs []termRun }

type termRun struct {
	from uint64 // first index of the run
	term uint64
}

// clip returns a copy without spare capacity.
func (t *Terms) clip() Terms { return Terms{runs: slices.Clip(slices.Clone(t.runs))} }

// At returns the term of the entry at index, or 0 if index precedes the first run.
func (t *Terms) At(index uint64) uint64 {
	for i := len(t.runs) - 1; i >= 0; i-- {
		if t.runs[i].from <= index {
			return t.runs[i].term
		}
	}
	return 0
}

// append sets the term of index and drops all later indexes.
func (t *Terms) append(index, term uint64) {
	n := len(t.runs)
	for n > 0 && t.runs[n-1].from >= index {
		n--
	}
	if n != len(t.runs) {
		// Copies of Terms share runs, so do not overwrite them.
		t.runs = append([]termRun(nil), t.runs[:n]...)
	}
	if n == 0 || t.runs[n-1].term != term {
		t.runs = append(t.runs, termRun{index, term})
	}
}

// truncate drops the indexes up to and including index.
func (t *Terms) truncate(index uint64) {
	i := 0
	for i+1 < len(t.runs) && t.runs[i+1].from <= index+1 {
		i++
	}
	t.runs = append([]termRun(nil), t.runs[i:]...)
	if len(t.runs) > 0 && t.runs[0].from <= index {
		t.runs[0].from = index + 1
	}
}

// loadTerms returns the terms of the log entries first to last. Terms never decrease, so a binary search finds the end
// of each run.
func loadTerms(first, last uint64, term func(uint64) uint64) Terms {
	var t Terms
	for at := first; at <= last; {
		runTerm := term(at)
		t.runs = append(t.runs, termRun{at, runTerm})
		at += 1 + uint64(sort.Search(int(last-at), func(i int) bool { return term(at+1+uint64(i)) != runTerm }))
	}
	return t
}
