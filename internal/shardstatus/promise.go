package shardstatus

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

// This file words the promises for cairn status, the console and the commands that wait.

// shownExamples limits the shards, keyspaces and reasons that one line names.
const shownExamples = 3

// PromiseText describes the promise of a shard group, or of one or more keyspaces.
type PromiseText struct {
	Promise *clusterpb.Promise // for several keyspaces, their sum
	Summary string
	Details []string
}

// AllKept reports whether there are promises, and all of them are kept. Every cluster has some, so an empty list means
// that nothing is known.
func AllKept(promises []*clusterpb.Promise) bool {
	return len(promises) > 0 && !slices.ContainsFunc(promises, func(p *clusterpb.Promise) bool { return !p.Kept })
}

// DescribePromises returns the promises that are not kept, and then the others. Within both parts, shard groups come
// before keyspaces. Keyspaces in the same state share an entry.
func DescribePromises(promises []*clusterpb.Promise) (texts []PromiseText) {
	var sums []*clusterpb.Promise
	var names [][]string
	byState := map[string]int{} // index into sums and names
	for _, p := range promises {
		state := stateOf(p)
		i, seen := byState[state]
		if seen {
			addKeyspace(sums[i], p)
			names[i] = append(names[i], p.Keyspace)
			continue
		}
		byState[state] = len(sums)
		sums, names = append(sums, proto.CloneOf(p)), append(names, []string{p.Keyspace})
	}
	for i, sum := range sums {
		sum.Keyspace = examples(names[i], len(names[i]), shownExamples+1) // a new cluster has four keyspaces
		texts = append(texts, PromiseText{sum, PromiseSummary(sum), PromiseDetails(sum)})
	}
	rank := func(t PromiseText) (n int) {
		if t.Promise.Kept {
			n += 2
		}
		if !t.Promise.ShardGroup {
			n++
		}
		return n
	}
	slices.SortStableFunc(texts, func(a, b PromiseText) int { return cmp.Compare(rank(a), rank(b)) })
	return texts
}

// stateOf returns a text that is equal for keyspaces that can share an entry: those that keep the same promise, and
// those whose only trouble is that all their ranges lack copies.
func stateOf(p *clusterpb.Promise) string {
	if p.ShardGroup || !p.Kept && (p.LackingCopies.GetCount() < p.Shards || p.Violating != nil) {
		return p.Keyspace
	}
	return fmt.Sprintln(p.Kept, p.CopiesWorking, p.CopiesWanted, p.Promised, p.Survives, p.Repair.GetWaiting())
}

// addKeyspace adds a promise to a sum of promises in the same state.
func addKeyspace(sum, p *clusterpb.Promise) {
	sum.Shards += p.Shards
	sum.Keeping += p.Keeping
	if lacking := sum.LackingCopies; lacking != nil {
		lacking.Count += p.LackingCopies.GetCount()
		lacking.Details = append(lacking.Details, p.LackingCopies.GetDetails()...)
		slices.Sort(lacking.Details)
		lacking.Details = slices.Compact(lacking.Details)
	}
	if r := sum.Repair; r != nil {
		r.CopiesMissing += p.Repair.GetCopiesMissing()
		r.CopiesInFlight += p.Repair.GetCopiesInFlight()
		r.CopiesDone += p.Repair.GetCopiesDone()
		r.BytesLeft += p.Repair.GetBytesLeft()
		r.LeftMicros = max(r.LeftMicros, p.Repair.GetLeftMicros())
	}
}

// PromiseSummary returns one line, such as "orders: 256 shards, 3 working copies each; survives the loss of any zone".
func PromiseSummary(p *clusterpb.Promise) string {
	parts := []string{plural(p.Shards, unitOf(p))}
	if p.ShardGroup && p.Shards == 1 && p.Primary != 0 {
		role := "primary"
		if p.Dataless {
			role = "owner"
		}
		parts[0] = fmt.Sprintf("%s on %s", role, base.NodeID(p.Primary))
	}
	if p.Kept {
		copies := plural(p.CopiesWorking, "working "+copyOf(p))
		if p.WitnessesWanted > 0 {
			copies += " and " + plural(p.WitnessesWanted, "witness")
		}
		if p.Shards > 1 {
			copies += " each"
		}
		return fmt.Sprintf("%s: %s, %s; %s", p.Keyspace, parts[0], copies, survival("survives", p.Survives))
	}
	// Only a leader reports which copies are behind. So a full count proves nothing while a shard is unavailable.
	isCountDoubtful := p.Unavailable.GetCount() > 0 && p.CopiesWorking >= p.CopiesWanted
	if p.Unknown.GetCount() < p.Shards && !isCountDoubtful {
		copies := fmt.Sprintf("%d of %s working", p.CopiesWorking, plural(p.CopiesWanted, copyOf(p)))
		if p.Shards > 1 && p.CopiesWorking < p.CopiesWanted {
			copies += " at worst"
		}
		parts = append(parts, copies)
	}
	state, survives := "NOT KEPT", survival("should survive", p.Promised)
	if p.Keeping+p.Unknown.GetCount() >= p.Shards {
		state = "UNKNOWN"
	}
	if p.Survives == p.Promised {
		survives = survival("still survives", p.Survives)
	}
	return fmt.Sprintf("%s: PROMISE %s: %s; %s", p.Keyspace, state, strings.Join(parts, ", "), survives)
}

// PromiseDetails returns a line for each way in which a promise is not kept, the worst first, and one for the repair.
// It also names the storages that are not measured.
func PromiseDetails(p *clusterpb.Promise) (lines []string) {
	add := func(set *clusterpb.ShardSet, state, detailsFormat string) {
		if set.GetCount() == 0 {
			return
		}
		line := state
		if p.Shards > 1 {
			line += fmt.Sprintf(": %d of %s", set.Count, plural(p.Shards, unitOf(p)))
			if names := namesOf(p, set); len(names) > 0 && set.Count < p.Shards {
				line += " (" + examples(names, int(set.Count), shownExamples) + ")"
			}
		}
		if len(set.Details) > 0 && detailsFormat != "" {
			line += fmt.Sprintf(detailsFormat, examples(set.Details, len(set.Details), shownExamples))
		}
		lines = append(lines, line)
	}
	add(p.Unavailable, "unavailable", "; %s")
	add(p.Unknown, "not accounted for", "")
	add(p.LackingCopies, "missing a "+copyOf(p), "; cannot lose %s")
	add(p.Exposed, "not spread widely enough", "; cannot lose %s")
	add(p.Violating, "violating a constraint", "; needs %s")
	if p.Repair != nil {
		lines = append(lines, "repair: "+describeRepair(p))
	}
	if len(p.UnmeasuredNodes) > 0 {
		var nodes []string
		for _, id := range p.UnmeasuredNodes {
			nodes = append(nodes, base.NodeID(id).String())
		}
		lines = append(lines, "not measured: the storage on "+examples(nodes, len(nodes), shownExamples)+
			" reports nothing about its space and its health")
	}
	return lines
}

func describeRepair(p *clusterpb.Promise) string {
	r := p.Repair
	text := fmt.Sprintf("%d of %s rebuilt", r.CopiesDone, plural(r.CopiesDone+r.CopiesMissing, copyOf(p)))
	if r.CopiesInFlight > 0 {
		text += fmt.Sprintf(", %d in progress", r.CopiesInFlight)
	}
	if r.BytesLeft > 0 {
		text += ", " + base.FormatBytes(r.BytesLeft) + " to copy"
	}
	switch left := time.Duration(r.LeftMicros) * time.Microsecond; {
	case left > 0:
		text += ", about " + max(left.Round(time.Second), time.Second).String() + " left"
	case r.CopiesInFlight > 0:
		text += ", time left not known yet"
	}
	if r.Waiting != "" && r.CopiesInFlight == 0 { // otherwise the other copies just wait for their turn
		text += "; " + r.Waiting
	}
	return text
}

// survival words a value of the policy survive.
func survival(verb, loss string) string {
	if loss == "none" || loss == "" {
		return "would not survive the loss of a node"
	}
	return verb + " the loss of any " + loss
}

func unitOf(p *clusterpb.Promise) string {
	if p.ShardGroup {
		return "shard"
	}
	return "range"
}

func copyOf(p *clusterpb.Promise) string {
	if p.ShardGroup && !p.Dataless {
		return "copy"
	}
	return "replica"
}

func namesOf(p *clusterpb.Promise, set *clusterpb.ShardSet) (names []string) {
	if p.ShardGroup {
		for _, shard := range set.Shards {
			names = append(names, fmt.Sprintf("%s/%d", p.Keyspace, shard))
		}
		return names
	}
	for _, id := range set.Ranges {
		names = append(names, base.RangeID(id).String())
	}
	return names
}

// examples lists at most limit names, and counts the rest of the total.
func examples(names []string, total, limit int) string {
	names = names[:min(len(names), limit)]
	if total > len(names) {
		return fmt.Sprintf("%s and %d more", strings.Join(names, ", "), total-len(names))
	}
	return strings.Join(names, ", ")
}

func plural(n uint32, noun string) string {
	switch {
	case n == 1:
	case strings.HasSuffix(noun, "y"):
		noun = strings.TrimSuffix(noun, "y") + "ies"
	case strings.HasSuffix(noun, "s"):
		noun += "es"
	default:
		noun += "s"
	}
	return fmt.Sprint(n, " ", noun)
}
