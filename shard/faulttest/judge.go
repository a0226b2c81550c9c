package faulttest

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/shard"
)

// This file turns what the clients have seen into figures, and compares the figures with the guarantees. It has no
// goroutines, clocks or I/O. All times count from the start of the cluster.

// write is an acknowledged write.
type write struct {
	number       int64
	began, ended time.Duration
	confirmed    bool
	// machine is the name of the machine to which the write was sent. It is empty for a write of the application, which
	// follows the leader.
	machine string
}

func (w write) isOfApplication() bool { return w.machine == "" }

// read is a successful read of the numbers in [from, to).
type read struct {
	began, ended time.Duration
	from, to     int64
	numbers      []int64
}

// history is what the clients of one shard have seen during one fault.
type history struct {
	start, end   time.Duration // from the first step of the fault until the clients stop
	writes       []write
	reads        []read
	inconsistent error // the first ErrInconsistent
}

// servedBetween reports whether a request was sent and answered within an interval.
func (h history) servedBetween(from, to time.Duration) bool {
	return slices.ContainsFunc(h.writes, func(w write) bool { return w.began >= from && w.ended <= to }) ||
		slices.ContainsFunc(h.reads, func(r read) bool { return r.began >= from && r.ended <= to })
}

// evidence is the strongest reason why a number must be in the set.
type evidence int

const (
	seen evidence = iota + 1 // a read has shown it
	acknowledged
	confirmed
)

// ledger follows the set of one shard from fault to fault, because a fault may lose writes of earlier ones.
type ledger struct {
	present map[int64]evidence
	lost    map[int64]bool
}

func newLedger() *ledger { return &ledger{present: map[int64]evidence{}, lost: map[int64]bool{}} }

// measure adds the figures of one shard to r. final has the numbers that the shard has after the fault.
func (l *ledger) measure(r *Result, h history, final []int64) {
	survives := make(map[int64]bool, len(final))
	for _, n := range final {
		survives[n] = true
		l.present[n] = max(l.present[n], seen)
		if l.lost[n] {
			r.Returned++
			delete(l.lost, n)
		}
	}
	for _, w := range h.writes {
		l.present[w.number] = acknowledged
		if w.confirmed {
			l.present[w.number] = confirmed
		}
	}
	for _, rd := range h.reads {
		for _, n := range rd.numbers {
			l.present[n] = max(l.present[n], seen)
		}
	}
	for n, e := range l.present {
		if !survives[n] {
			r.countLoss(e)
			l.lost[n] = true
			delete(l.present, n)
		}
	}
	r.Writes += len(h.writes)
	r.LossSpan = max(r.LossSpan, lossSpan(h, survives))
	r.StaleReads += staleReads(h, survives)
	r.Outage = max(r.Outage, outage(h, func(w write) bool { return survives[w.number] }))
	r.ApplicationOutage = max(r.ApplicationOutage,
		outage(h, func(w write) bool { return survives[w.number] && w.isOfApplication() }))
}

func (r *Result) countLoss(e evidence) {
	if e == seen {
		r.Vanished++
		return
	}
	r.Lost++
	if e == confirmed {
		r.LostConfirmed++
	}
}

// lossSpan returns the time between the first and the last write that has not survived.
func lossSpan(h history, survives map[int64]bool) time.Duration {
	var times []time.Duration
	for _, w := range h.writes {
		if !survives[w.number] {
			times = append(times, w.began)
		}
	}
	if len(times) == 0 {
		return 0
	}
	return slices.Max(times) - slices.Min(times)
}

// staleReads counts the reads that lack a surviving number which a client had known when the read began.
func staleReads(h history, survives map[int64]bool) (stale int) {
	knownAt := map[int64]time.Duration{}
	learn := func(n int64, at time.Duration) {
		if earlier, ok := knownAt[n]; survives[n] && (!ok || at < earlier) {
			knownAt[n] = at
		}
	}
	for _, w := range h.writes {
		learn(w.number, w.ended)
	}
	for _, r := range h.reads {
		for _, n := range r.numbers {
			learn(n, r.ended)
		}
	}
	known := slices.Sorted(maps.Keys(knownAt))
	for _, r := range h.reads {
		first, _ := slices.BinarySearch(known, r.from)
		end, _ := slices.BinarySearch(known, r.to)
		isMissed := func(n int64) bool { return knownAt[n] < r.began && !slices.Contains(r.numbers, n) }
		if slices.ContainsFunc(known[first:end], isMissed) {
			stale++
		}
	}
	return stale
}

// outage returns the longest part of [h.start, h.end] in which no write that counts was acknowledged.
func outage(h history, counts func(write) bool) (longest time.Duration) {
	last := h.start
	for _, w := range slices.SortedFunc(slices.Values(h.writes), byEnd) {
		if counts(w) && w.ended > last {
			longest, last = max(longest, w.ended-last), w.ended
		}
	}
	return max(longest, h.end-last)
}

func byEnd(a, b write) int { return cmp.Compare(a.ended, b.ended) }

// promises are the guarantees that are in force.
type promises struct {
	shard.Guarantees
	async        bool
	maxLoss      time.Duration // the policy of an asynchronous group; 0: unlimited
	selfElecting bool
}

// String implements fmt.Stringer.
func (p promises) String() string {
	fencing := [...]string{"not reported", "watchdog", "module", "built-in"}[min(p.Fencing, shard.FencingBuiltIn)]
	return fmt.Sprintf("guarantees: fencing %s, asynchronous %t, volatile %t", fencing, p.async, p.Volatile)
}

// impact is what a fault may rightly cost. The zero value is a fault that may stop all writes while it lasts.
type impact struct {
	maxOutage time.Duration // if it is not 0, writes must resume within this time, while the fault lasts
	lasts     bool          // the fault continues until the tester ends it, unlike a restart
	deposes   bool          // the leader cannot reach a majority, so another machine must serve
	single    bool          // at most one machine fails
	planned   bool          // nothing fails
	keepsRole bool          // the leader has no reason to change
	agentDown bool          // an agent does not run, so neither does its watchdog
	destroys  bool          // the data of most machines is deleted or rolled back
	refuses   bool          // no copy that remains may serve
	outdates  bool          // all followers lag by more than max_loss when the leader fails
	crashes   bool          // with outdates: the leader's server ends, so a volatile one loses its own writes
	closes    bool          // besides the leader's failure, no machine can connect to the database of a follower
}

// observation is what happened besides the figures of a Result.
type observation struct {
	leaderChanged bool
	servedInFault bool // a request succeeded between the last step of the fault and its end
	servedSince   bool // a request succeeded after that step
	othersServed  bool // a machine that the fault has not hit has acknowledged a write while the fault lasted
	problems      []string
}

// judge returns the guarantees that a result violates.
func judge(p promises, i impact, r Result, o observation) []string {
	violations := slices.Clone(o.problems)
	check := func(violated bool, format string, args ...any) {
		if violated {
			violations = append(violations, fmt.Sprintf(format, args...))
		}
	}
	mustKeepAll := i.planned || !p.async && !i.destroys
	mustKeepConfirmed := !i.destroys && (i.single || !p.Volatile)
	check(r.Lost > 0 && mustKeepAll, "%d acknowledged writes are lost, want none", r.Lost)
	check(r.LostConfirmed > 0 && mustKeepConfirmed && !mustKeepAll,
		"%d writes are lost although another copy had confirmed them", r.LostConfirmed)
	check(r.Lost > 0 && !r.LossReported, "%d writes are lost, but no possible-loss event reports that", r.Lost)
	check(r.Vanished > 0 && mustKeepAll, "reads have shown %d writes that were then discarded", r.Vanished)
	check(r.Returned > 0, "%d writes have returned that an earlier fault had lost", r.Returned)
	isFenced := p.Fencing != shard.FencingWatchdog || !i.agentDown
	check(r.StaleReads > 0 && isFenced, "%d reads were stale, want none", r.StaleReads)
	check(i.refuses && o.servedInFault, "a copy has served although it was not in sync")
	limitsLoss := i.outdates && p.maxLoss > 0
	check(limitsLoss && o.othersServed, "a copy has served although it lagged by more than max_loss")
	check(limitsLoss && r.LossSpan > p.maxLoss+lossSlack && !(i.crashes && p.Volatile),
		"the lost writes span %.1f s, although max_loss is %s", r.LossSpan.Seconds(), p.maxLoss)
	// The members of a Raft connect to each other. So one with closed ports cannot vote, and no majority remains.
	canServe := !(p.selfElecting && i.closes)
	check(i.deposes && canServe && !o.othersServed, "no other machine has served within %s", i.maxOutage)
	check(i.keepsRole && o.leaderChanged, "the leader has changed without a fault")
	if r.Down != "" {
		check(!i.destroys || o.servedSince, "the cluster has not recovered: %s", r.Down)
	} else if i.maxOutage > 0 && canServe {
		check(r.ApplicationOutage > i.maxOutage, "the application could not write for %.1f s, want at most %s",
			r.ApplicationOutage.Seconds(), i.maxOutage)
	}
	return violations
}
