package agentwire

import (
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// EncodeBackup encodes the description of a backup.
func EncodeBackup(b shard.Backup) *metapb.ShardBackup {
	return &metapb.ShardBackup{
		Name:               b.Name,
		Incremental:        b.Incremental,
		StartedUnixMicros:  encodeTime(b.Started),
		FinishedUnixMicros: encodeTime(b.Finished),
		Bytes:              uint64(max(b.Bytes, 0)),
		Outdated:           b.Outdated,
		Damaged:            b.Damaged,
	}
}

// DecodeBackup reverses EncodeBackup.
func DecodeBackup(b *metapb.ShardBackup) shard.Backup {
	return shard.Backup{
		Name:        b.GetName(),
		Incremental: b.GetIncremental(),
		Started:     decodeTime(b.GetStartedUnixMicros()),
		Finished:    decodeTime(b.GetFinishedUnixMicros()),
		Bytes:       int64(b.GetBytes()),
		Outdated:    b.GetOutdated(),
		Damaged:     b.GetDamaged(),
	}
}

// EncodeArchive encodes the state of an archive, which may be nil.
func EncodeArchive(a *shard.Archive) *metapb.ShardArchive {
	if a == nil {
		return nil
	}
	return &metapb.ShardArchive{
		Repository:             a.Repository,
		UntilUnixMicros:        encodeTime(a.Until),
		PendingBytes:           uint64(max(a.PendingBytes, 0)),
		PendingSinceUnixMicros: encodeTime(a.PendingSince),
		Failure:                a.Failure,
	}
}

func decodeArchive(a *metapb.ShardArchive) *shard.Archive {
	if a == nil {
		return nil
	}
	return &shard.Archive{
		Repository:   a.Repository,
		Until:        decodeTime(a.UntilUnixMicros),
		PendingBytes: int64(a.PendingBytes),
		PendingSince: decodeTime(a.PendingSinceUnixMicros),
		Failure:      a.Failure,
	}
}

// encodeTime returns the microseconds since 1970, or 0 for the zero time.
func encodeTime(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return t.UnixMicro()
}

func decodeTime(micros int64) time.Time {
	if micros == 0 {
		return time.Time{}
	}
	return time.UnixMicro(micros)
}
