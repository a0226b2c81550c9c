package local

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Observation is what the agent has last seen of a copy.
type Observation struct {
	shard.Status
	Activity    string   // what the agent does, such as "cloning"
	Streaming   bool     // it is a standby that receives the WAL of the leader
	LacksLeader bool     // the leader of a standby has not answered it, or was not ready
	Lag         int64    // bytes that such a standby has not replayed
	StuckAt     uint64   // the LSN at which replay is stuck (see ReplayProgress), or 0
	Stalled     []uint64 // the replicas that hold up the commits of a primary

	Failure    string          // why the task has ended; the next successful Fence, Follow or Lead clears it
	Impairment string          // why a primary asks for a hand-over
	Blockage   shard.Condition // why a primary serves no client, or zero

	Outage          Outage
	Promotion       Promotion
	Preparation     shard.Condition // the progress of PrepareYield, or zero
	PrimaryDocument uint32          // the conf.Settings.Checksum of the document that the primary of this standby uses
	PeerFinding     shard.Condition // why the primary could not follow this standby, or zero

	Logins      LoginResult
	SetAsideDir string // the directory that Divergence.SetAside names

	ShutDownAt uint64 // the LSN at which the shutdown record of a foreign primary ends, or 0

	ReplayedSegment string // the newest WAL segment that the server has opened since it last streamed

	HealthyAt time.Time // when the copy last led, streamed, or advanced in the replay of its local WAL
	Starts    int       // the server's starts since HealthyAt; a planned stop or new settings reset the count
}

// Promotion describes a call of Lead that waits for the server to leave recovery.
type Promotion struct {
	IsRunning bool
	LSN       uint64 // up to which the server has replayed; 0 if it grants no session
}

// LoginResult is the result of one test. The zero value means that logins work.
type LoginResult struct {
	Warning    string
	RefusesAll bool
}

// ReplayProgress detects a standby that has stopped replaying although it has unreplayed WAL.
type ReplayProgress struct {
	lsn   uint64
	since time.Time
}

// Observed returns what the agent has last seen of the copy.
func (in *Instance) Observed() Observation { return in.observed.Load() }

// ObservedPosition returns where the copy's WAL ended when the agent last looked.
func (in *Instance) ObservedPosition() shard.Position { return in.Observed().Held.Position }

// Observe records what the agent has seen. change runs under a lock, so it must not wait.
func (in *Instance) Observe(change func(*Observation)) { in.observed.Update(change) }

// SetActivity records what the agent does with the copy, such as "cloning".
func (in *Instance) SetActivity(activity string) {
	in.Observe(func(o *Observation) { o.Activity = activity })
}

// MarkNotStreaming records that a standby has stopped receiving WAL, or is about to stop.
func (in *Instance) MarkNotStreaming() { in.Observe(func(o *Observation) { o.Streaming = false }) }

// ReportLoss makes Cairn record an event about something that the shard has lost, unless that is the latest report.
func (in *Instance) ReportLoss(text string) {
	if in.Observed().Divergence.Loss == text {
		return
	}
	in.log.Warn("reporting a loss", "loss", text)
	in.Observe(func(o *Observation) { o.Divergence.Loss = text })
	if c := in.LatestCopy(); c != nil {
		c.Notify()
	}
}

// Status describes the copy, except for its archive. It does not touch a disk that hangs, because Cairn learns of a
// failure only from here.
func (in *Instance) Status() shard.Status {
	s, o := in.State(), in.Observed()
	st := o.Status
	st.ID = in.id
	st.Accepted, st.Lineage = s.Epoch, s.Lineage
	st.Divergence.Reconciled = in.Data().Reconciled()
	st.Upstream.ShutDown = o.ShutDownAt != 0 && o.ShutDownAt == st.Held.Position.Offset
	st.FollowersOutdated = len(st.Followers) > 0 && time.Since(o.HealthyAt) > StuckAfter
	st.Followers = markStalled(st.Followers, o.Stalled)
	st.Held.Whole = s.Phase == durable.Whole
	st.Held.Missing = s.Phase == durable.Absent || s.Phase == durable.Lost
	diskAnswers := in.disks.Check() == nil
	st.Held.Missing = st.Held.Missing || diskAnswers && in.dirs.DataIsGone()
	if st.Divergence.SetAside != "" && (!diskAnswers || !disk.Exists(o.SetAsideDir)) {
		st.Divergence.SetAside = ""
	}
	st.Conditions = in.conditions(s, o)
	return st
}

// markStalled returns a copy of followers in which the given replicas are stalled, also if they are not connected.
func markStalled(followers []shard.Follower, stalled []uint64) []shard.Follower {
	followers = slices.Clone(followers)
	for _, replica := range stalled {
		if i := slices.IndexFunc(followers, func(f shard.Follower) bool { return f.Replica == replica }); i >= 0 {
			followers[i].CaughtUp, followers[i].Stalled = false, true
		} else {
			followers = append(followers, shard.Follower{Replica: replica, Stalled: true})
		}
	}
	return followers
}

// Observe records a sample, and reports whether the replay has stayed at one LSN for StuckAfter.
func (r *ReplayProgress) Observe(replayed, flushed uint64) (stuck bool) {
	if replayed != r.lsn || replayed >= flushed || r.since.IsZero() {
		r.lsn = replayed
		r.since = time.Now()
	}
	return time.Since(r.since) > StuckAfter
}

// IsHealthy reports whether the copy leads or streams.
func (in *Instance) IsHealthy() bool {
	return in.Leadership() != nil || in.Observed().Streaming
}
