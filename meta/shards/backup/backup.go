// Package backup decides when the leader of a shard takes a backup, and what is wrong with its backups and its archive.
// node/shards carries out the decisions.
//
// Cairn stores only the schedule. A backup is due if a time of the schedule has passed since the newest backup in the
// repository ended. Each leader reads the repository before it starts a backup, so a failover neither repeats a
// complete backup nor skips an interrupted one. Times that were missed during an outage cause one backup together.
package backup

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Job is the need for a backup that starts at or after a time. A full backup also satisfies an incremental job.
type Job struct {
	Since       time.Time
	Incremental bool
}

// Planner plans the backups of one shard during one epoch. It is not safe for concurrent use. The caller repeats:
//
//  1. Wait until the time that WakeAt returns, or until an input changes.
//  2. Read the repository, and call OnListed.
//  3. If Start returns a job, take the backup, repeat step 2, and call OnFinished.
type Planner struct {
	ledSince          time.Time
	full, incremental string // schedules; empty: none
	scheduledSince    time.Time
	requests          map[bool]time.Time // Job.Since of the latest open request, by Job.Incremental

	backups     []*metapb.ShardBackup // those that count, oldest first
	allOutdated bool                  // the repository has backups, but all are outdated
	damaged     *metapb.ShardBackup   // the newest backup that is not outdated, if it is damaged
	listedAt    time.Time             // zero until the repository has been read
	listFailure *failure              // of the latest attempt to read it
	// postdated has the backups that were listed before the time at which they claim to have started. The clock of
	// their leader was ahead, so they satisfy no job, even after that time has come.
	postdated map[period]bool

	running *Job
	failure *failure // of the latest backup, until another backup makes up for it
	pause   time.Duration
	retryAt time.Time
}

// period is the start and the end of a backup in Unix microseconds. It identifies the backup across listings.
type period struct{ started, finished int64 }

// failure is an attempt that has failed. Since is its start.
type failure struct {
	Job
	cause string
}

// NewPlanner returns the planner of a leader that has just started to serve.
func NewPlanner(now time.Time) *Planner {
	return &Planner{ledSince: now, requests: map[bool]time.Time{}}
}

// IsScheduled reports whether a policy asks for backups.
func IsScheduled(p *metapb.PlacementPolicy) bool {
	return p.GetFullBackups() != "" || p.GetIncrementalBackups() != ""
}

// Sort sorts backups by their end, oldest first.
func Sort(backups []*metapb.ShardBackup) {
	slices.SortStableFunc(backups, func(a, b *metapb.ShardBackup) int {
		return cmp.Compare(a.FinishedUnixMicros, b.FinishedUnixMicros)
	})
}

// KindName returns "incremental" or "full".
func KindName(incremental bool) string {
	if incremental {
		return "incremental"
	}
	return "full"
}

// SetPolicy sets the schedules, and reports whether they have changed. A nil policy has no schedule.
func (p *Planner) SetPolicy(now time.Time, policy *metapb.PlacementPolicy) (changed bool) {
	if p.full == policy.GetFullBackups() && p.incremental == policy.GetIncrementalBackups() {
		return false
	}
	p.full, p.incremental, p.scheduledSince = policy.GetFullBackups(), policy.GetIncrementalBackups(), now
	return true
}

// Request asks for a backup outside the schedule, and returns the job with which to ask again. A zero Since means now.
// Repeating a request causes no further backup, also with the planner of a later leader.
func (p *Planner) Request(now time.Time, job Job) Job {
	// Repositories round times down to seconds. So only a backup that starts in the next second is known to be new.
	if next := now.Truncate(time.Second).Add(time.Second); job.Since.IsZero() || job.Since.After(next) {
		job.Since = next
	}
	job.Since = job.Since.Truncate(time.Second)
	p.requests[job.Incremental] = later(p.requests[job.Incremental], job.Since)
	p.closeRequests(now)
	return job
}

// Result returns the backup that satisfies a request, or the reason why the request has failed, or neither.
func (p *Planner) Result(now time.Time, job Job) (_ *metapb.ShardBackup, cause string) {
	if b := p.find(now, job); b != nil {
		return b, ""
	}
	for _, f := range []*failure{p.failure, p.listFailure} {
		if f != nil && !f.Since.Before(job.Since) {
			return nil, f.cause
		}
	}
	return nil, ""
}

// WakeAt returns when the repository should be read next. That time may have passed.
func (p *Planner) WakeAt() time.Time {
	at := p.listAt()
	for _, job := range p.jobs() {
		if job.Since.Before(at) {
			at = job.Since
		}
	}
	return at
}

// IsDue reports whether a backup should start, according to the latest listing.
func (p *Planner) IsDue(now time.Time) bool { return p.dueJob(now) != nil }

// OnListed records the contents of the repository, or the reason why it could not be read. It keeps the slice.
func (p *Planner) OnListed(now time.Time, backups []*metapb.ShardBackup, cause string) {
	defer p.closeRequests(now)
	if cause != "" {
		p.listFailure = &failure{Job{Since: now}, "cannot read the repository: " + cause}
		return
	}
	p.listedAt, p.listFailure = now, nil
	postdated := map[period]bool{}
	for _, b := range backups {
		if b.StartedUnixMicros > now.UnixMicro() || p.postdated[periodOf(b)] {
			postdated[periodOf(b)] = true
		}
	}
	p.postdated = postdated
	p.allOutdated = len(backups) > 0 &&
		!slices.ContainsFunc(backups, func(b *metapb.ShardBackup) bool { return !b.Outdated })
	p.backups = slices.DeleteFunc(backups, func(b *metapb.ShardBackup) bool {
		return b.Outdated || finished(b).After(now.Add(maxClockSkew))
	})
	Sort(p.backups)
	p.damaged = nil
	if newest := p.newest(true /* anyKind */); newest.GetDamaged() {
		p.damaged = newest
	}
	p.backups = slices.DeleteFunc(p.backups, (*metapb.ShardBackup).GetDamaged)
	if p.failure != nil && p.find(now, p.failure.Job) != nil {
		p.failure, p.pause, p.retryAt = nil, 0, time.Time{}
	}
}

// Start returns the backup that the caller must take now, or nil.
func (p *Planner) Start(now time.Time) *Job {
	if job := p.dueJob(now); job != nil && p.listFailure == nil {
		p.running = &Job{Since: now, Incremental: job.Incremental && len(p.backups) > 0}
	}
	return p.running
}

// OnFinished records the end of the running backup, with the storage's error or "". It returns the result. The
// repository decides: a tool may fail after it has completed the backup, or may succeed without having made one.
func (p *Planner) OnFinished(now time.Time, cause string) (*metapb.ShardBackup, string) {
	job := *p.running
	p.running = nil
	if p.find(now, job) == nil {
		if p.damaged != nil && !finished(p.damaged).Before(job.Since.Truncate(time.Second)) {
			cause = cmp.Or(cause, "backup "+p.damaged.Name+" is damaged")
		}
		cause = cmp.Or(cause, "the storage has reported success, but the repository does not list the backup")
		p.failure = &failure{job, "the " + KindName(job.Incremental) + " backup has failed: " + cause}
		p.pause = base.Backoff{Min: minRetry, Max: maxRetry}.Next(p.pause)
		p.retryAt = now.Add(max(p.pause, now.Sub(job.Since)))
	}
	p.closeRequests(now)
	return p.Result(now, job)
}

// closeRequests forgets the requests that have a result. Unlike a scheduled backup, a failed request is not retried.
func (p *Planner) closeRequests(now time.Time) {
	maps.DeleteFunc(p.requests, func(incremental bool, since time.Time) bool {
		b, cause := p.Result(now, Job{since, incremental})
		return b != nil || cause != ""
	})
}

// find returns the oldest backup that satisfies a job, or nil.
func (p *Planner) find(now time.Time, job Job) *metapb.ShardBackup {
	for _, b := range p.backups {
		started := time.UnixMicro(b.StartedUnixMicros)
		if (job.Incremental || !b.Incremental) && !started.Before(job.Since.Truncate(time.Second)) &&
			!started.After(now) && !p.postdated[periodOf(b)] {
			return b
		}
	}
	return nil
}

func (p *Planner) listAt() time.Time {
	if p.listFailure != nil {
		return p.listFailure.Since.Add(listRetry)
	}
	if p.allOutdated { // a gap in the archive may soon be filled
		return p.listedAt.Add(listRetry)
	}
	return p.listedAt.Add(listInterval)
}

// dueJob returns a job that may start now, or nil. It prefers a full backup, which satisfies all others.
func (p *Planner) dueJob(now time.Time) (due *Job) {
	for _, job := range p.jobs() {
		if !job.Since.After(now) && (due == nil || !job.Incremental) {
			due = &job
		}
	}
	return due
}

// jobs returns the scheduled and the requested backups, each with the time at which it may start.
func (p *Planner) jobs() (jobs []Job) {
	for _, job := range p.scheduled() {
		jobs = append(jobs, p.postpone(job))
	}
	for _, incremental := range []bool{false, true} {
		since, ok := p.requests[incremental]
		if since.Before(p.ledSince) { // a former leader may have worked on it
			since = p.ledSince.Add(settleTime)
		}
		if ok {
			jobs = append(jobs, Job{since, incremental})
		}
	}
	return jobs
}

// scheduled returns the next backup of each schedule, the full one first. Without any backup, one is due at once.
func (p *Planner) scheduled() (jobs []Job) {
	add := func(schedule string, incremental bool) {
		switch last := p.newest(incremental); {
		case schedule == "" || p.listedAt.IsZero():
		case last == nil:
			jobs = append(jobs, Job{Since: p.scheduledSince})
		default:
			// policies are checked before they are stored
			if at, err := NextTime(schedule, finished(last)); err == nil {
				jobs = append(jobs, Job{at, incremental})
			}
		}
	}
	add(p.full, false /* incremental */)
	add(p.incremental, true /* incremental */)
	return jobs
}

// postpone delays a scheduled job after a change of the leader, and after a failure.
func (p *Planner) postpone(job Job) Job {
	job.Since = later(job.Since, later(p.ledSince.Add(settleTime), p.retryAt))
	if p.listFailure != nil {
		job.Since = later(job.Since, p.listAt())
	}
	return job
}

// newest returns the newest full backup, or the newest of any kind, or nil.
func (p *Planner) newest(anyKind bool) *metapb.ShardBackup {
	for _, b := range slices.Backward(p.backups) {
		if anyKind || !b.Incremental {
			return b
		}
	}
	return nil
}

func periodOf(b *metapb.ShardBackup) period { return period{b.StartedUnixMicros, b.FinishedUnixMicros} }

func finished(b *metapb.ShardBackup) time.Time { return time.UnixMicro(b.FinishedUnixMicros) }

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
