package shard

import (
	"context"
	"time"
)

// Archiver is an optional interface of a Storage that keeps backups in a repository, which all copies of a shard share.
// Cairn decides when and where a backup is taken, and the storage moves the data.
//
// The repository is the only record of the backups: a leader takes a scheduled backup if ListBackups shows that it is
// missing. So the backups that an operator takes without Cairn count too.
type Archiver interface {
	// BackUp takes a backup of the copy that leads at epoch e, and returns when ListBackups on any node would include
	// it. It may take hours, and must not delay any other call. Cairn runs one backup of a shard at a time. The storage
	// may take a full backup instead of an incremental one.
	//
	// ctx ends when the copy stops leading. BackUp must then abandon the backup and return promptly. A node that
	// hangs cannot end ctx, so also give up when Copy.HasLease has been false for longer than Copy.FailoverAfter. For
	// a Raft, e is the published epoch, and BackUp should give up when the member no longer leads.
	BackUp(ctx context.Context, id ID, e Epoch, incremental bool) error
	// ListBackups reads the shard's complete backups from the repository, in any order. It works on any copy, and also
	// during a backup. If the repository cannot be read, it must return an error instead of an empty list.
	ListBackups(ctx context.Context, id ID) ([]Backup, error)
}

// Backup is a complete backup in the repository.
type Backup struct {
	Name        string // unique within the shard
	Incremental bool   // restoring it needs an earlier backup
	// Started and Finished are readings of the clock of the machine that took the backup. They may be rounded down to
	// seconds.
	Started, Finished time.Time
	Bytes             int64 // the space that this backup takes in the repository; 0 if unknown
	// Outdated reports that the archived log does not lead from this backup to the present data: for example, the
	// backup precedes a major upgrade, or a restore has abandoned its history. It then does not count for the schedule.
	Outdated bool
	// Damaged reports that the backup has data that has failed a check, such as a page with a wrong checksum. Such a
	// backup satisfies no request and no schedule, and Cairn reports a problem while it is the newest. The storage must
	// not let it displace a good backup, and must not restore it unless an operator asks for that.
	Damaged bool
}

// Archive describes how far a copy has archived the shard's log. Any copy may report pending data or a failure, such as
// a former leader that still has to archive the end of its log.
type Archive struct {
	// Repository names the place of the backups for operators, without secrets. It is empty if the copy archives its
	// log, but Archiver cannot take backups.
	Repository string
	// Until is a time up to which all writes are in the archive, or zero if unknown. Cairn reads it from the leader.
	Until time.Time
	// PendingBytes is the size of the log that is ready to be archived, and PendingSince is the time since when its
	// oldest part has been waiting. Both are zero if nothing waits. Cairn reports a wait of five minutes as a problem.
	PendingBytes int64
	PendingSince time.Time
	// Failure is the reason why archiving fails now, or "". Cairn reports it as a problem, so do not repeat it in
	// Status.Conditions.
	Failure string
}
