package backup

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// Short names for the kinds of problems.
const (
	ArchiveFailing = clusterpb.BackupProblemKind_BACKUP_PROBLEM_KIND_ARCHIVE_FAILING
	ArchiveLagging = clusterpb.BackupProblemKind_BACKUP_PROBLEM_KIND_ARCHIVE_LAGGING
	Failed         = clusterpb.BackupProblemKind_BACKUP_PROBLEM_KIND_BACKUP_FAILED
	Overdue        = clusterpb.BackupProblemKind_BACKUP_PROBLEM_KIND_BACKUP_OVERDUE
	Damaged        = clusterpb.BackupProblemKind_BACKUP_PROBLEM_KIND_BACKUP_DAMAGED
)

// Summary sums up the backups and archives of one node's copies of a group.
type Summary struct {
	Problems     []*clusterpb.BackupProblem // at most one of each kind, sorted by kind
	PendingBytes uint64                     // the log that waits for the archiver
	// LastBackupMicros is the end of the latest backup of the shard whose latest backup is the oldest, in Unix
	// microseconds. It is 0 if no shard that the node leads has a backup.
	LastBackupMicros int64
	// NextBackupMicros is when the first scheduled backup is due, or 0.
	NextBackupMicros int64

	from, until int64 // the intersection of the restorable windows so far
	lacksBackup bool  // a shard that the node leads has no known backup
}

// Add adds a copy to the summary.
func (s *Summary) Add(c *clusterpb.CopyStatus) {
	s.PendingBytes += c.Archive.GetPendingBytes()
	if at := c.Backups.GetLatest().GetFinishedUnixMicros(); at != 0 {
		s.LastBackupMicros = min(cmp.Or(s.LastBackupMicros, at), at)
		s.from = max(s.from, c.Backups.RestorableFromUnixMicros)
		s.until = min(cmp.Or(s.until, c.Backups.RestorableUntilUnixMicros), c.Backups.RestorableUntilUnixMicros)
	} else if c.Serves {
		s.lacksBackup = true
	}
	if at := c.Backups.GetNextUnixMicros(); at != 0 {
		s.NextBackupMicros = min(cmp.Or(s.NextBackupMicros, at), at)
	}
	for _, p := range c.BackupProblems {
		i, ok := s.search(p.Kind)
		if !ok {
			s.Problems = slices.Insert(s.Problems, i, &clusterpb.BackupProblem{Kind: p.Kind})
		}
		sum := s.Problems[i]
		sum.Shards++
		if !ok || p.Shard < sum.Shard {
			sum.Shard, sum.Cause = p.Shard, p.Cause
		}
	}
}

// Window returns the times, in Unix microseconds, between which all shards that the node leads can be restored. Both
// are 0 if no such time is known.
func (s *Summary) Window() (from, until int64) {
	if s.lacksBackup || s.from > s.until {
		return 0, 0
	}
	return s.from, s.until
}

// Count returns the number of copies that have a kind of problem.
func (s *Summary) Count(kind clusterpb.BackupProblemKind) uint32 {
	if i, ok := s.search(kind); ok {
		return s.Problems[i].Shards
	}
	return 0
}

func (s *Summary) search(kind clusterpb.BackupProblemKind) (int, bool) {
	return slices.BinarySearchFunc(s.Problems,
		kind, func(p *clusterpb.BackupProblem, k clusterpb.BackupProblemKind) int {
			return cmp.Compare(p.Kind, k)
		})
}

// ArchiveProblems returns what is wrong with an archive, which may be nil. readAt is when the storage reported it.
func ArchiveProblems(readAt time.Time, a *metapb.ShardArchive) []*clusterpb.BackupProblem {
	switch delay := readAt.Sub(time.UnixMicro(a.GetPendingSinceUnixMicros())); {
	case a.GetFailure() != "":
		return []*clusterpb.BackupProblem{{Kind: ArchiveFailing, Cause: "archiving fails: " + a.Failure}}
	case a.GetPendingSinceUnixMicros() != 0 && delay >= maxArchiveDelay:
		cause := fmt.Sprintf("archiving is %s behind", delay.Truncate(time.Second))
		return []*clusterpb.BackupProblem{{Kind: ArchiveLagging, Cause: cause}}
	}
	return nil
}

// Problems returns what is wrong with the backups.
func (p *Planner) Problems(now time.Time) (problems []*clusterpb.BackupProblem) {
	if p.damaged != nil && p.listFailure == nil { // a new leader, which knows of no failure, reports this too
		cause := fmt.Sprintf("the newest backup, %s, is damaged", p.damaged.Name)
		problems = append(problems, &clusterpb.BackupProblem{Kind: Damaged, Cause: cause})
	} else if f := cmp.Or(p.listFailure, p.failure); f != nil {
		problems = append(problems, &clusterpb.BackupProblem{Kind: Failed, Cause: f.cause})
	}
	if p.allOutdated && len(p.scheduled()) == 0 { // a schedule starts a backup at once
		const cause = "all backups are outdated, so the present data cannot be restored: run cairn shard backup create"
		return append(problems, &clusterpb.BackupProblem{Kind: Overdue, Cause: cause})
	}
	last := p.newest(false /* anyKind */)
	duration := time.Duration(last.GetFinishedUnixMicros()-last.GetStartedUnixMicros()) * time.Microsecond
	for _, job := range p.scheduled() {
		if now.Sub(job.Since) > overdueAfter+2*duration {
			cause := fmt.Sprintf("the %s backup that was due at %s is missing",
				KindName(job.Incremental), job.Since.UTC().Format(time.RFC3339))
			return append(problems, &clusterpb.BackupProblem{Kind: Overdue, Cause: cause})
		}
	}
	return problems
}

// Status describes the backups. archive is the leader's archive, and may be nil.
func (p *Planner) Status(archive *metapb.ShardArchive) *clusterpb.BackupStatus {
	st := &clusterpb.BackupStatus{Latest: p.newest(true /* anyKind */)}
	if !p.listedAt.IsZero() {
		st.ListedUnixMicros = p.listedAt.UnixMicro()
	}
	if st.Latest != nil {
		st.RestorableFromUnixMicros = p.backups[0].FinishedUnixMicros
		st.RestorableUntilUnixMicros = max(st.Latest.FinishedUnixMicros, archive.GetUntilUnixMicros())
	}
	if p.running != nil {
		st.RunningSinceUnixMicros, st.Incremental = p.running.Since.UnixMicro(), p.running.Incremental
		return st
	}
	for _, job := range p.scheduled() {
		if at := p.postpone(job).Since.UnixMicro(); st.NextUnixMicros == 0 || at < st.NextUnixMicros {
			st.NextUnixMicros, st.Incremental = at, job.Incremental
		}
	}
	return st
}

// Progress says what an open request is waiting for.
func (p *Planner) Progress(now time.Time, job Job) string {
	switch r := p.running; {
	case r != nil && (r.Since.Before(job.Since) || r.Incremental && !job.Incremental):
		return "an earlier backup is running"
	case r != nil:
		return "the backup is running"
	case p.IsDue(now):
		return "the backup is queued"
	}
	return "the backup is about to start"
}
