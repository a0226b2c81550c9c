// Package oracle judges a virtual cluster whose faults are never healed. docs/contributing/oracle.md explains its laws.
//
// The oracle shares no code with the planner or the diagnosis, so that it cannot share their mistakes. It knows the
// true zones, volumes and faults because it has made them. It learns which copies work by writing a marker through a
// client, and looking for that marker in each database.
package oracle

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// The laws, as they appear in reports.
const (
	lawGreen     = "green implies healthy"
	lawSurvives  = "a promised loss is survived"
	lawRepaired  = "a healthy placement is reached"
	lawTurns     = "a healthy cluster turns green"
	lawExplained = "status says why"
	lawServes    = "a working majority serves"
	lawFailovers = "failovers are bounded"
	lawCopies    = "copying is bounded"
	lawRoom      = "no repair fills a volume"
	lawKept      = "copies stay while a shard is down"
	lawDurable   = "acknowledged writes survive"
)

// Step is one or more faults that strike together.
type Step struct {
	Faults []Fault
	// Hurry, if not 0, starts the next step after this time, although the repair has not ended.
	Hurry time.Duration
}

// Totals counts the situations in which the oracle has applied a law. A law that is never applied cannot fail.
type Totals map[string]int

// oracle is the state of a run. Only the goroutine of Run uses it.
type oracle struct {
	cluster     *cluster.Cluster
	layout      cluster.Layout
	rand        *base.Rand
	machines    []machine
	shards      []*shardState // empty until the group exists
	own         []ownRange    // as of the latest look
	describedAt time.Time     // when the oracle last read the descriptors
	harm        harm

	lastFault   time.Time
	promised    bool                 // Cairn has promised that its ranges survive the latest fault
	brokenSince map[string]time.Time // by the name of a shard or a range whose promise is broken
	violated    map[string]bool      // by law
	totals      Totals
}

// Run injects the faults of each step, and waits for their repair. It records violations in the cluster, and ends after
// the first step that has one. It returns an error if the harness fails.
func Run(ctx context.Context, c *cluster.Cluster, steps []Step, r *base.Rand) (Totals, error) {
	o := &oracle{
		cluster:     c,
		layout:      c.Config.Layout,
		rand:        r,
		lastFault:   time.Now(),
		brokenSince: map[string]time.Time{},
		violated:    map[string]bool{},
		totals:      Totals{},
	}
	if err := o.meetMachines(ctx); err != nil {
		return o.totals, err
	}
	o.countCopies()
	o.awaitFormation(ctx)
	if len(o.violated) > 0 {
		return o.totals, nil
	}
	if !slices.ContainsFunc(steps, Step.createsGroup) {
		steps = slices.Insert(slices.Clone(steps), 0, Step{Faults: []Fault{newGroup}})
	}
	for _, step := range steps {
		if err := o.run(ctx, step); err != nil || len(o.violated) > 0 {
			return o.totals, err
		}
	}
	return o.totals, o.checkDataOfStoppedShards(ctx)
}

// Add adds other counts to t.
func (t Totals) Add(other Totals) {
	for name, count := range other {
		t[name] += count
	}
}

// String lists the counts.
func (t Totals) String() string {
	var parts []string
	for _, name := range slices.Sorted(maps.Keys(t)) {
		parts = append(parts, fmt.Sprint(t[name], " ", name))
	}
	return "the oracle has judged " + strings.Join(parts, ", ")
}

func (s Step) createsGroup() bool {
	return slices.ContainsFunc(s.Faults, func(f Fault) bool { return f.Name == NewGroup })
}

// awaitFormation waits until Cairn's own ranges have spread over the new cluster.
func (o *oracle) awaitFormation(ctx context.Context) {
	isExposed := func(r ownRange) bool {
		return r.voters.isJoint() || !o.survivesAnyLoss(r.voters.new, o.where(machine.isUp))
	}
	for o.look(ctx); len(o.own) == 0 || slices.ContainsFunc(o.own, isExposed); o.look(ctx) {
		if time.Since(o.lastFault) > copyTime {
			o.violate(lawRepaired, "%s after the start, Cairn's own ranges do not keep their promise", copyTime)
			return
		}
		cluster.Sleep(ctx, cluster.PollInterval)
	}
}

// run injects the faults of a step, and watches the cluster until it has settled.
func (o *oracle) run(ctx context.Context, step Step) error {
	o.expectSurvival(false)
	for _, f := range step.Faults {
		if err := f.inject(o, ctx); err != nil {
			return fmt.Errorf("%s: %w", f.Name, err)
		}
	}
	if len(o.shards) == 0 {
		cluster.Sleep(ctx, statusDelay) // the placement of a new group can only avoid the faults that Cairn knows
		return nil
	}
	o.noteBrokenPromises(o.lastFault)
	if step.Hurry == 0 && len(o.brokenSince) > 0 && cluster.OneIn(o.rand, 3) {
		// The markers of the oracle could reveal a fault that Cairn would miss in an idle shard.
		cluster.Sleep(ctx, statusDelay)
		o.totals["idle clusters"]++
		o.judge(ctx, o.askStatus(ctx))
	}
	o.settle(ctx, step.Hurry)
	return nil
}

// expectSurvival records whether Cairn has promised that the next fault stops nothing. No promise covers a shard or a
// range that is down already.
func (o *oracle) expectSurvival(promised bool) {
	o.promised = promised && o.ownRangesHaveQuorums()
	for _, s := range o.shards {
		s.promised = promised && o.mustServe(s)
	}
}

// settle watches the cluster until every repair that is possible has ended, and the status agrees.
func (o *oracle) settle(ctx context.Context, hurry time.Duration) {
	began, deadline := time.Now(), time.Now().Add(o.repairTime())
	var latest *status
	for len(o.violated) == 0 {
		o.judge(ctx, latest)
		elapsed := time.Since(began)
		if hurry > 0 && !o.promised && elapsed >= hurry {
			return
		}
		demand := o.demand()
		law, unmet := o.unmet(demand, latest)
		switch {
		case law == "" && demand.green:
			o.totals["green clusters"]++
			return
		case law == "" && elapsed >= o.layout.ReplaceAfter()+harmTime:
			o.totals["clusters beyond repair"]++
			return
		case law != "" && law != lawServes && law != lawSurvives && time.Now().After(deadline),
			(law == lawServes || law == lawSurvives) && o.isOutageTooLong():
			o.violate(law, "%s after the last fault, %s; %s", time.Since(o.lastFault).Round(time.Second), unmet, latest)
			return
		}
		next := time.Now().Add(lookInterval + elapsed/lookSlowdown)
		latest = nil
		if law == "" || law == lawTurns || law == lawExplained || o.isOverdue(time.Now()) {
			latest = o.askStatus(ctx)
		}
		cluster.Sleep(ctx, time.Until(next))
	}
}

// judge looks at the cluster, and compares it with a status, which may be nil. The status must precede the look,
// because a promise that is broken before and after a status was also broken during it.
func (o *oracle) judge(ctx context.Context, s *status) {
	o.look(ctx)
	o.noteBrokenPromises(time.Now())
	o.checkHarm()
	if s == nil || !o.isOverdue(s.asked) {
		return
	}
	o.totals["statuses of a broken promise"]++
	check := func(keyspace, name string) {
		if since, broken := o.brokenSince[name]; broken && s.asked.Sub(since) >= statusDelay && s.vouchesFor(keyspace) {
			o.violate(lawGreen, "the promise of %s has been broken for %s, but %s",
				name, s.asked.Sub(since).Round(time.Second), s)
		}
	}
	for _, shard := range o.shards {
		check(cluster.GroupName, shard.name())
	}
	for _, r := range o.own {
		check(r.keyspace, r.name)
	}
}

// noteBrokenPromises updates brokenSince. A promise that was kept before counts as broken from the given time.
func (o *oracle) noteBrokenPromises(at time.Time) {
	note := func(name string, kept bool) {
		if _, known := o.brokenSince[name]; kept {
			delete(o.brokenSince, name)
		} else if !known {
			o.brokenSince[name] = at
		}
	}
	for _, s := range o.shards {
		note(s.name(), o.isHealthy(s))
	}
	for _, r := range o.own {
		note(r.name, r.voters.isJoint() || o.survivesAnyLoss(r.voters.new, o.where(machine.isUp)))
	}
}

// longestBroken returns the name of the shard or range whose promise has been broken the longest, or "".
func (o *oracle) longestBroken() (name string) {
	for _, other := range slices.Sorted(maps.Keys(o.brokenSince)) {
		if name == "" || o.brokenSince[other].Before(o.brokenSince[name]) {
			name = other
		}
	}
	return name
}

// isOverdue reports whether a status at the given time must report a broken promise.
func (o *oracle) isOverdue(at time.Time) bool {
	name := o.longestBroken()
	return name != "" && at.Sub(o.brokenSince[name]) >= statusDelay
}

// unmet returns the first law that the cluster does not satisfy yet, and the reason. The status may be nil.
func (o *oracle) unmet(d demand, s *status) (law, why string) {
	for _, shard := range o.shards {
		switch {
		case shard.serves:
		case shard.promised:
			return lawSurvives, shard.name() + " accepts no writes"
		case o.mustServe(shard):
			return lawServes, shard.name() + " accepts no writes"
		}
	}
	if o.promised && !o.ownRangesHaveQuorums() {
		return lawSurvives, "one of Cairn's own ranges has no quorum"
	}
	for _, shard := range d.shards {
		if !o.isHealthy(shard) {
			return lawRepaired, shard.name() + " is not repaired"
		}
	}
	if name := o.longestBroken(); d.green && name != "" {
		return lawRepaired, name + " is not repaired"
	}
	switch {
	case d.green && (s == nil || !s.Green):
		return lawTurns, "every promise is kept"
	case o.isOverdue(time.Now()) && !o.explains(s):
		return lawExplained, "the promise of " + o.longestBroken() + " cannot be kept"
	}
	return "", ""
}

// isOutageTooLong reports whether a shard that must serve has had enough time for its failover.
func (o *oracle) isOutageTooLong() bool {
	return time.Since(o.lastFault) > failoverTime && (o.promised && !o.ownRangesHaveQuorums() ||
		slices.ContainsFunc(o.shards, func(s *shardState) bool {
			return (s.promised || o.mustServe(s)) && time.Since(s.lastServed) > failoverTime
		}))
}

// repairTime returns the time within which every possible repair must have ended.
func (o *oracle) repairTime() time.Duration {
	limit := o.layout.ReplaceAfter() + copyTime
	if o.where(machine.isSound).size() <= len(o.machines)-2 { // several faults permit only trial replacements
		for allowance := 1; allowance <= replicas*len(o.shards); allowance *= 2 {
			limit += trialTime
		}
	}
	return limit
}

// violate records the first violation of a law, together with the true state of the cluster.
func (o *oracle) violate(law, format string, args ...any) {
	if !o.violated[law] {
		o.violated[law] = true
		o.cluster.RecordViolation(law, "%s\n%s", fmt.Sprintf(format, args...), o.describe())
	}
}

// describe returns the true state of the cluster.
func (o *oracle) describe() string {
	var lines []string
	for _, m := range o.machines {
		lines = append(lines, m.String())
	}
	for _, s := range o.shards {
		lines = append(lines, fmt.Sprintf("%s: serves %t, marker on %s, voters %s",
			s.name(), s.serves, s.copies, s.voters))
	}
	for _, r := range o.own {
		lines = append(lines, fmt.Sprintf("%s: voters %s", r.name, r.voters))
	}
	return strings.Join(lines, "\n")
}
