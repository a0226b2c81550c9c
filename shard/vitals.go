package shard

import (
	"cmp"
	"context"
	"slices"
	"time"
)

// This file has the facts that a storage reports about its fitness. Cairn judges them, and every decision about
// placement, repair and rollouts uses that verdict (docs/design/shards.md).

// Monitored is an optional interface of a Storage. Without it, Cairn shows the storage as "not measured": it then knows
// neither the room for new copies, nor how the database's clients fare.
type Monitored interface {
	// Vitals describes the whole storage. Cairn calls it once a second, so it should answer from memory. It must not
	// wait for a disk or a server that may hang: report that as a condition. A storage whose calls keep failing counts
	// as Down. Cairn keeps the result, so it must not change afterwards.
	Vitals(ctx context.Context) (Vitals, error)
}

// Checker is an optional interface of a Storage. Cairn calls it before a copy replaces a living leader.
type Checker interface {
	// Check tests whether a copy could lead now, and returns what it has found. It does what clients and followers
	// would do, and syncs a write. It fences nothing, and does not interrupt replication. An error counts as Unfit.
	Check(ctx context.Context, id ID) (Conditions, error)
}

// Vitals is the state of a whole storage.
type Vitals struct {
	// Pools has the resource from which the storage takes each kind of space. A use that is missing is not measured.
	Pools map[Use]Pool
	// Conditions apply to every copy of the storage, and to each new one. Status reports those of a single copy.
	Conditions Conditions
	// Traffic is nil if the storage does not measure its clients' requests.
	Traffic *Traffic
}

// Use names a purpose for which a storage needs space. A storage may define further uses.
type Use string

// The common uses.
const (
	UseData   Use = "data"
	UseWAL    Use = "wal"
	UseMemory Use = "memory"
)

// Pool is a limited amount of space, such as a volume or a machine's memory.
type Pool struct {
	// ID identifies the pool on its node. Pools with equal IDs are one pool, across uses, groups and Cairn's store.
	ID string
	// Capacity and Used are in bytes. Used includes what others take from a disk; package pools measures one. For
	// UseMemory, Used is instead what this storage has promised to its servers, and Cairn adds up the storages.
	Capacity, Used int64
}

// Traffic counts the requests of the database's clients on this node, without those of Cairn or an agent.
type Traffic struct {
	// Series changes whenever the counters have started again, for example after a restart of the server. Within one
	// series, Requests, Errors and Micros never decrease.
	Series uint64
	// Requests counts the requests that have ended, Errors those of them that have failed, and Micros is the sum of
	// their durations in microseconds.
	Requests, Errors, Micros uint64
	// InFlight is the number of requests that are running or waiting now.
	InFlight uint64
}

// Effect is what a Condition means for a copy. A greater effect is worse. Decisions depend only on the effect.
type Effect uint8

// The effects.
const (
	// Notice is shown to operators, and decides nothing.
	Notice Effect = iota
	// Degraded means that the copy would fail some requests as the leader, or would lose something, such as a
	// replication slot.
	Degraded
	// Unfit means that the copy replicates, but could not take over.
	Unfit
	// Blocked means that the copy is alive and keeps its role, but serves no requests now. A server that does not
	// answer and a disk that hangs are examples. Cairn decides whether and when it replaces such a leader.
	Blocked
	// Down means that the copy neither leads nor follows, because its server has exited or has lost its lease.
	Down
)

// String returns the effect's name in lower case.
func (e Effect) String() string {
	return [...]string{"notice", "degraded", "unfit", "blocked", "down"}[min(e, Down)]
}

// Condition is something that is wrong with a copy or a storage, or that an operator should know.
type Condition struct {
	// Kind is a short constant name, such as "disk-full". Cairn passes a condition on when its kind or effect changes,
	// so a Text that changes alone may be shown late.
	Kind string
	// Text describes the condition, and Remedy, which is optional, tells the operator what to do about it.
	Text, Remedy string
	Effect       Effect
	// Done and Total are the progress of work that will end the condition, in any unit, or 0 if they are unknown. Cairn
	// waits for a copy as long as Done keeps reaching new highs.
	Done, Total int64
	// Busy reports that a Blocked server, or its disk, is occupied with something that usually ends, such as a long
	// command or a frozen file system. Cairn then waits BusyPatience before it considers a failover.
	Busy bool
	// Hung reports that a Blocked server does not answer at all. Unless it is also Busy, Cairn ends its epoch after
	// BusyPatience even if no other copy could take over, so that the storage can restart the server in Fence.
	Hung bool
	// Corrupt reports that data of the copy is known to be damaged. Cairn refuses to rebuild an intact copy from such a
	// leader.
	Corrupt bool
	// Risk marks a Notice about harm that the next failover would do. It raises an alert, as every worse effect does.
	Risk bool
}

// BusyPatience is how long Cairn at least waits for a leader that is Blocked and Busy. A storage should try its remedy,
// such as ending the command, shortly before that time is over.
const BusyPatience = 30 * time.Second

// String returns the text, followed by the remedy if there is one.
func (c Condition) String() string {
	if c.Remedy == "" {
		return c.Text
	}
	return c.Text + ": " + c.Remedy
}

// IsWork reports whether the condition describes work in progress, such as a clone, and not a fault.
func (c Condition) IsWork() bool { return c.Done > 0 || c.Total > 0 }

// Conditions is a list of conditions.
type Conditions []Condition

// Failed returns the conditions of a copy that has stopped leading or following for a reason, such as "disk full". It
// returns nil if the reason is empty.
func Failed(reason string) Conditions { return Conditions(nil).With("failed", Down, reason) }

// With returns the list with one more condition, unless text is empty. It does not change the receiver.
func (cs Conditions) With(kind string, e Effect, text string) Conditions {
	if text == "" {
		return cs
	}
	return append(slices.Clip(cs), Condition{Kind: kind, Effect: e, Text: text})
}

// SameKinds reports whether two lists have the same kinds and effects, and agree on Busy. If not, a storage must call
// Copy.Notify.
func (cs Conditions) SameKinds(other Conditions) bool {
	return slices.EqualFunc(cs, other, func(a, b Condition) bool {
		return a.Kind == b.Kind && a.Effect == b.Effect && a.Busy == b.Busy && a.Hung == b.Hung
	})
}

// Warnings describes the conditions that need an operator's attention: all but work in progress. It omits repetitions.
func (cs Conditions) Warnings() (all []string) {
	for _, c := range cs {
		if text := c.String(); !c.IsWork() && !slices.Contains(all, text) {
			all = append(all, text)
		}
	}
	return all
}

// Worst returns the first condition with the greatest effect, or the zero Condition if the list is empty.
func (cs Conditions) Worst() Condition {
	if len(cs) == 0 {
		return Condition{}
	}
	return slices.MaxFunc(cs, func(a, b Condition) int { return cmp.Compare(a.Effect, b.Effect) })
}

// Reason describes the worst condition if its effect is at least e. Otherwise it returns "".
func (cs Conditions) Reason(e Effect) string {
	worst := cs.Worst()
	if len(cs) == 0 || worst.Effect < e {
		return ""
	}
	return cmp.Or(worst.String(), worst.Kind, worst.Effect.String())
}
