package shards

import (
	"cmp"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// declaration returns what the storage declares about itself. It is the zero value if the storage declares nothing, or
// if its agent is not attached.
func (g *localGroup) declaration() shard.Description {
	if describer, ok := g.database().(shard.Describer); ok {
		return describer.Describe()
	}
	return shard.Description{}
}

// description encodes the declaration, and adds what the storage implements. It returns nil if that is unknown.
func (g *localGroup) description() *metapb.StorageDescription {
	declared, isRaft := g.declaration(), g.raft() != nil
	if isRaft {
		declared.Name = cmp.Or(declared.Name, "raft")
	}
	if declared.Name == "" {
		return nil
	}
	_, splits := g.Storage.(shard.Splitter)
	out := &metapb.StorageDescription{
		Name:    declared.Name,
		Splits:  splits && (g.agent == nil || g.agent.Supports(agentwire.FeatureSplit)),
		Follows: shard.Supports(g.Storage, shard.Upstream),
		Title:   cmp.Or(declared.Title, declared.Name),
		Terms:   agentwire.EncodeTerms(declared.Terms),
	}
	if isRaft {
		out.Modes = []string{desc.ModeSelfElecting.String()}
		return out
	}
	for _, mode := range modesOf(declared, shard.Supports(g.Storage, shard.InSync)) {
		out.Modes = append(out.Modes, mode.String())
	}
	return out
}

// modesOf returns the modes that a storage supports, with its default first. hasInSync is its capability shard.InSync.
func modesOf(d shard.Description, hasInSync bool) (modes []desc.Mode) {
	if len(d.Acks) == 0 {
		d.Acks = []shard.Acks{shard.AcksMajority}
	}
	for _, acks := range d.Acks {
		switch acks {
		case shard.AcksMajority:
			modes = append(modes, desc.ModeMajority)
		case shard.AcksAsync:
			modes = append(modes, desc.ModeAsync)
		}
	}
	if hasInSync && slices.Contains(modes, desc.ModeMajority) {
		modes = append(modes, desc.ModeInSync)
	}
	return modes
}

// warningsOf returns the warnings of a copy's storage, and those that follow from the rest of its status.
// Those that make the copy Down are reported as its failure instead.
func warningsOf(st *shard.Status, serves bool) []string {
	conditions := without(st.Conditions, shard.Down)
	for i, c := range conditions {
		if c.Effect == shard.Unfit && !serves && c.Text != cutOffReason {
			conditions[i].Text = "cannot take over: " + c.Text
		}
	}
	warnings := conditions.Warnings()
	if st.Guarantees.Fencing == shard.FencingWatchdog {
		warnings = append(warnings,
			"only a watchdog fences the server, so a former leader can continue to serve while its agent is stopped")
	}
	if st.Held.Async.RolledBack {
		warnings = append(warnings, "the server has crashed, and may lack writes until it has caught up with a leader")
	}
	return warnings
}

// obstacleOf returns why a copy could not take over, or "". A failure is no obstacle, because Fence may end it.
func obstacleOf(all shard.Conditions) string { return without(all, shard.Down).Reason(shard.Degraded) }

// impairmentOf returns why a leader should hand over as soon as it can, or "".
func impairmentOf(st *shard.Status) string {
	return describeFirst(st.Conditions, func(c shard.Condition) bool { return c.Effect == shard.Degraded })
}

// without returns a new list that lacks the conditions with an effect.
func without(all shard.Conditions, e shard.Effect) shard.Conditions {
	return slices.DeleteFunc(slices.Clone(all), func(c shard.Condition) bool { return c.Effect == e })
}

// describeFirst describes the first condition that matches, or returns "".
func describeFirst(all shard.Conditions, matches func(shard.Condition) bool) string {
	if i := slices.IndexFunc(all, matches); i >= 0 {
		return all[i].String()
	}
	return ""
}

// isRisk reports whether the next failover would expose a condition as a fault.
func isRisk(c shard.Condition) bool {
	return c.Risk || !c.IsWork() && shard.Degraded <= c.Effect && c.Effect < shard.Down
}
