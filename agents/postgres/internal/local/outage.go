package local

import (
	"time"

	"github.com/cairndb/cairn/shard"
)

// Outage explains why a standby does not stream: it waits for work that takes time, or its server does not work.
// Unlike Observation.Failure, it outlasts Follow, so that the copy does not seem to recover each time that Cairn calls
// it. Package checks keeps it up to date.
type Outage struct {
	StartedAt time.Time // when the agent has last started the server
	// Exits counts how often the agent has found the server stopped, or could not start it, since it last streamed.
	// Relapses counts the servers in a row that have streamed, and have then exited within StableAfter.
	Exits, Relapses int
	Cause           string // of the latest exit
	Advanced        bool   // the present server has replayed WAL that no earlier one has reached

	IsLeftStopped bool          // the server does not run, and the shard is paused
	HungFor       time.Duration // since the postmaster has counted as hung
	IsStuck       bool          // the copy follows, but has neither streamed nor made progress for a long time

	Work       shard.Condition // what the copy waits for, or zero
	Source     string          // the endpoint that pg_basebackup copies now, or ""
	CloneBytes int64           // the size of the source of the latest clone
}

func (o *Outage) onStart(now time.Time) {
	o.StartedAt = now
	o.Advanced = false
}

func (o *Outage) onExit(cause error, hadStreamed bool) {
	o.Cause = cause.Error()
	o.Exits++
	if hadStreamed {
		o.Relapses++
	}
}

// conditions returns those of a copy that is not the primary. The agent stops a hung server at once, so that server is
// down if it still hangs after the given patience.
func (o *Outage) conditions(streams, paused bool, patience time.Duration) (all shard.Conditions) {
	const hung = "the server accepts no connections"
	switch {
	case o.IsLeftStopped && paused:
		return all.With("stopped", shard.Unfit, "the server is stopped, and the shard is paused")
	case o.Relapses >= maxExits:
		return shard.Failed("the server keeps crashing: " + o.Cause)
	case o.Exits >= maxExits && !streams && !o.Advanced:
		all = shard.Failed("restarts do not help: " + o.Cause)
		if o.Work.IsWork() { // the present start may succeed, so its progress must keep the copy from being replaced
			all = append(all, o.Work)
		}
		return all
	case o.Work.IsWork() && !streams:
		return shard.Conditions{o.Work}
	case o.HungFor > patience && !paused:
		return shard.Failed(hung + ", and does not shut down")
	case o.HungFor > 0:
		return all.With("unresponsive", shard.Unfit, hung)
	}
	return nil
}
