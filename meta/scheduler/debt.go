package scheduler

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Debts
//
// A debt measures for how long a copy, a whole storage or a node has failed recently. It grows while the copy neither
// works nor makes progress, and shrinks equally fast while the copy works. At replace_after the copy is replaced, so a
// database that keeps crashing is replaced like a dead one.
//
// A debt changes its trend only when a report changes, and the amount is computed when it is needed. Healthy copies
// have no debt, and a dead database has one for all its copies. A new Scheduler starts without debts, which can only
// delay a replacement.

// trend is the rate at which a debt changes.
type trend time.Duration

const (
	shrinks trend = -1
	frozen  trend = 0
	grows   trend = 1
)

// debt is the debt of a copy, a storage or a node. Invariant: 0 <= amount <= replace_after.
type debt struct {
	amount time.Duration // at the time at
	at     base.Instant  // 0 before the first step
	trend  trend
	// relapsed is set if the failure has returned before half of replace_after was paid off. A replacement then
	// continues even while the copy works.
	relapsed bool
	worked   bool // the debt has shrunk since it last grew

	noRebuild      string       // see allocator.Debt.NoRebuild
	noRebuildUntil base.Instant // Never if it applies until the debt is paid off
}

// update brings the amount up to date, and sets the trend from now on. It reports whether a debt remains.
func (d *debt) update(t trend, now base.Instant, limit time.Duration) (remains bool) {
	d.amount, d.at, d.trend = d.amountAt(now, limit), now, t
	if t == grows && d.worked && d.amount >= limit/2 {
		d.relapsed = true
	}
	if t != frozen {
		d.worked = t == shrinks
	}
	if now >= d.noRebuildUntil {
		d.noRebuild = ""
	}
	return d.amount > 0 || t == grows
}

func (d *debt) amountAt(now base.Instant, limit time.Duration) time.Duration {
	if d.at == 0 {
		return d.amount
	}
	return min(max(0, d.amount+time.Duration(d.trend)*now.Sub(d.at)), limit)
}

// nextChange returns when the planner's view of the debt changes, unless the trend changes first.
func (d *debt) nextChange(limit time.Duration) base.Instant {
	next := base.Never
	switch {
	case d.trend == grows && d.amount < limit:
		next = d.at.Add(limit - d.amount)
	case d.trend == shrinks:
		next = d.at.Add(d.amount)
	}
	if d.noRebuild != "" {
		next = min(next, d.noRebuildUntil)
	}
	return next
}

func (d *debt) forPlanner(limit time.Duration) allocator.Debt {
	return allocator.Debt{Overdue: d.trend == grows && d.amount >= limit, NoRebuild: d.noRebuild}
}

func (s *Scheduler) replaceAfter() time.Duration { return s.policy.Default.FailedAfter }

// updateDebts updates the debts of the storages on a node, or of the copies of a range, and returns them for the
// planner. trendOf must return grows only for keys of faults.
func updateDebts[K comparable](
	s *Scheduler, debts *map[K]*debt, faults map[K]allocator.Fault, trendOf func(K) trend,
) (out map[K]allocator.Debt, next base.Instant) {
	for k := range faults {
		if (*debts)[k] == nil && trendOf(k) == grows {
			if *debts == nil {
				*debts = map[K]*debt{}
			}
			(*debts)[k] = &debt{}
		}
	}
	next = base.Never
	for k, d := range *debts {
		if !d.update(trendOf(k), s.now, s.replaceAfter()) {
			delete(*debts, k)
			continue
		}
		if out == nil {
			out = map[K]allocator.Debt{}
		}
		out[k], next = d.forPlanner(s.replaceAfter()), min(next, d.nextChange(s.replaceAfter()))
	}
	return out, next
}

// trendOfFault returns the trend of a debt whose copy or storage has this fault.
func trendOfFault(f allocator.Fault) trend {
	switch {
	case f.IsStuck():
		return grows
	case f.Effect >= allocator.Unfit:
		return frozen
	}
	return shrinks
}

// reportsOnStorage reports whether the faults on a node count. Those of a node that is down are outdated, and those of
// a node that an operation may stop are expected.
func (s *Scheduler) reportsOnStorage(v *allocator.Node) bool {
	return (v.State == allocator.Active || v.State == allocator.Leaving) && s.stopping[v.ID] == 0
}

// addNodeDebts adds the debts of a node and of its storages to the planner's view of that node.
func (s *Scheduler) addNodeDebts(n *node, v *allocator.Node) {
	v.Debts, _ = updateDebts(s, &n.storageDebts, v.Faults, func(group string) trend {
		if !s.reportsOnStorage(v) {
			return frozen
		}
		return trendOfFault(v.Faults[group])
	})
	if s.reportsOnStorage(v) != n.reportsOnStorage || !maps.Equal(v.Faults, n.view.Faults) {
		n.reportsOnStorage, s.nextDebtChange = s.reportsOnStorage(v), 0 // the trends of copies depend on both
	}
	s.addAbsences(n, v)
}

// addAbsences adds what is left of a node's earlier absences to the time for which it has been suspect. That time comes
// from the leader of `sys`, so it survives a change of the Scheduler.
func (s *Scheduler) addAbsences(n *node, v *allocator.Node) {
	limit := s.replaceAfter()
	switch {
	case v.State != allocator.Suspect && v.State != allocator.Failed:
		if !n.absences.update(shrinks, s.now, limit) {
			n.absences = debt{}
		}
		if n.absences.relapsed && v.Overloaded == "" {
			v.Overloaded = "it keeps failing" // balancing would move the replicas back that were just replaced
		}
	case s.stopping[v.ID] != 0:
		n.absences.update(frozen, s.now, limit)
	default:
		isNew := n.absences.trend != grows
		n.absences.update(grows, s.now, limit)
		if isNew {
			n.earlierAbsences = n.absences.amount
		}
		if v.State == allocator.Suspect {
			v.Suspected += n.earlierAbsences.Truncate(time.Second)
		}
	}
}

// addCopyDebts adds the debts of a shard's copies to the planner's view of that range.
func (s *Scheduler) addCopyDebts(r *rangeInfo, out *allocator.Range) {
	isPaused := r.desc.Shard.GetPaused()
	if r.wasPaused && !isPaused && s.hasStorageInDebt(r) { // the pause could not freeze a debt that other shards share
		s.trials.Postpone(out.ID, fmt.Sprintf("it was resumed less than %s ago", s.replaceAfter()),
			s.now.Add(s.replaceAfter()))
	}
	r.wasPaused = isPaused
	if len(out.Faults) == 0 && len(r.debts) == 0 {
		return
	}
	maps.DeleteFunc(r.debts, func(id base.NodeID, _ *debt) bool { return desc.ReplicaOn(r.desc, id) == nil })
	var next base.Instant
	out.Debts, next = updateDebts(s, &r.debts, out.Faults, func(id base.NodeID) trend {
		return s.trendOfCopy(r, out, id)
	})
	s.nextDebtChange = min(s.nextDebtChange, next)
	s.faultyRanges[out.ID] = struct{}{}
}

func (s *Scheduler) hasStorageInDebt(r *rangeInfo) bool {
	for _, replica := range r.desc.Replicas {
		if n := s.nodes[base.NodeID(replica.NodeId)]; n != nil && n.storageDebts[r.desc.Shard.GetGroup()] != nil {
			return true
		}
	}
	return false
}

// trendOfCopy returns the trend of a copy's debt. A copy is not blamed while its whole storage fails, or while it has
// no working leader to follow. A copy that lags without a fault neither adds to its debt nor pays it off.
func (s *Scheduler) trendOfCopy(r *rangeInfo, out *allocator.Range, id base.NodeID) trend {
	n, own := s.nodes[id], trendOfFault(out.Faults[id])
	switch {
	case n == nil || !n.reportsOnStorage || r.desc.Shard.GetPaused() || desc.ReplicaOn(r.desc, id) == nil,
		n.view.Faults[r.desc.Shard.GetGroup()].Effect >= allocator.Unfit,
		own == shrinks && slices.Contains(r.behind, id),
		own == grows && !out.Upstream && !s.hasGoodSource(r, id):
		return frozen
	}
	return own
}

// hasGoodSource reports whether the copy on a node has a leader that it could follow, or is that leader and runs.
func (s *Scheduler) hasGoodSource(r *rangeInfo, id base.NodeID) bool {
	isFollowed := slices.ContainsFunc(r.desc.Replicas, func(x *metapb.Replica) bool {
		on := base.NodeID(x.NodeId)
		return on != r.leader && x.Kind != desc.Witness && !slices.Contains(r.behind, on) &&
			s.faultOf(r, on).Effect < allocator.Down
	})
	return r.leader != unknownLeader && s.faultOf(r, r.leader).IsGoodSource(isFollowed || r.leader == id)
}

// faultOf returns the worse of the faults of a copy and of its storage.
func (s *Scheduler) faultOf(r *rangeInfo, id base.NodeID) allocator.Fault {
	f := s.copyFaults(r)[id]
	if n := s.nodes[id]; n != nil && desc.ReplicaOn(r.desc, id).GetKind() != desc.Witness {
		f = n.view.Faults[r.desc.Shard.GetGroup()].Worse(f)
	}
	return f
}

// applyDebts tells the planner about the debts of copies that have passed a threshold, or whose trend may have changed.
func (s *Scheduler) applyDebts() {
	if s.now < s.nextDebtChange {
		return
	}
	s.nextDebtChange = base.Never
	ids := slices.Sorted(maps.Keys(s.faultyRanges))
	clear(s.faultyRanges)
	for _, id := range ids {
		s.updatePlanner(id)
	}
}

// debtsOf returns the debts that concern a range's replica on a node. Some may be nil.
func (s *Scheduler) debtsOf(r *rangeInfo, id base.NodeID) (ofCopy, ofStorage *debt) {
	if n := s.nodes[id]; n != nil && desc.ReplicaOn(r.desc, id).GetKind() != desc.Witness {
		ofStorage = n.storageDebts[r.desc.Shard.GetGroup()]
	}
	return r.debts[id], ofStorage
}

// hasRecovered reports whether a replica on an active node works, and has not kept failing.
func (s *Scheduler) hasRecovered(r *rangeInfo, id base.NodeID) bool {
	ofCopy, ofStorage := s.debtsOf(r, id)
	return s.faultOf(r, id).Effect < allocator.Unfit && !s.nodes[id].absences.relapsed &&
		(ofCopy == nil || !ofCopy.relapsed) && (ofStorage == nil || !ofStorage.relapsed)
}

// describeDebts describes the debts of a range's copies. It is empty if there are none.
func (s *Scheduler) describeDebts(r *rangeInfo) string {
	var parts []string
	add := func(what string, id base.NodeID, d *debt) {
		if d == nil {
			return
		}
		state := map[trend]string{grows: "", frozen: ", and the count is stopped", shrinks: ", and the count falls"}
		parts = append(parts, fmt.Sprintf("the %s on %s has failed for %s of %s%s", what, id,
			d.amountAt(s.now, s.replaceAfter()).Round(time.Second), s.replaceAfter(), state[d.trend]))
	}
	for _, replica := range r.desc.Replicas {
		id := base.NodeID(replica.NodeId)
		ofCopy, ofStorage := s.debtsOf(r, id)
		add("storage", id, ofStorage)
		add("copy", id, ofCopy)
	}
	return strings.Join(parts, "; ")
}
