package eval

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// Refused reports whether err is the deterministic outcome of a command that wrote nothing. Any other error means that
// the engine failed or that stored data is corrupt.
func Refused(err error) bool { return err != nil && slices.Contains(refusals, err) }

var refusals = []error{
	ErrOutOfSpan, ErrLocked, rpctypes.ErrGRPCCompacted, rpctypes.ErrGRPCFutureRev,
	rpctypes.ErrGRPCKeyNotFound, rpctypes.ErrGRPCLeaseNotFound,
	rpctypes.ErrGRPCRequestTooLarge,
}

// ErrOutOfSpan means that a command accesses keys outside of the range. The command had no effect. The caller, which
// knows the descriptor, converts the error to a base.RangeMoved.
var ErrOutOfSpan = errors.New("the command touches keys outside of the range")

// Counters are a range's revisions, part of its replicated state (keys.RangeCounters).
type Counters struct {
	Revision base.Revision // revision of the last write
	// Compacted is the lowest readable revision. It is negative before the first compaction.
	Compacted base.Revision
}

// FirstCounters returns the counters of an empty range. As in etcd, the first write of a single-range keyspace gets
// revision 2, and Compacted starts at -1, so that a compaction at revision 0 succeeds. In a sharded keyspace the first
// revision is derived from the time.
func FirstCounters() Counters { return Counters{Revision: 1, Compacted: -1} }

const (
	countersFormat = 1
	countersLen    = 1 + 8 + 8
)

// Marshal encodes the counters as a format byte and two big-endian 64-bit numbers.
func (c Counters) Marshal() []byte {
	b := make([]byte, 1, countersLen)
	b[0] = countersFormat
	b = binary.BigEndian.AppendUint64(b, uint64(c.Revision))
	return binary.BigEndian.AppendUint64(b, uint64(c.Compacted))
}

// Unmarshal is the inverse of Marshal. If b is corrupt, it returns a *base.Corruption and leaves c unchanged.
func (c *Counters) Unmarshal(b []byte) error {
	if len(b) != countersLen || b[0] != countersFormat {
		return &base.Corruption{Where: "counters", Cause: fmt.Errorf("%d bytes in an unknown format", len(b))}
	}
	got := Counters{
		Revision:  base.Revision(binary.BigEndian.Uint64(b[1:])),
		Compacted: base.Revision(binary.BigEndian.Uint64(b[9:])),
	}
	if got.Revision < 1 || got.Compacted < -1 || got.Compacted > got.Revision {
		return &base.Corruption{
			Where: "counters",
			Cause: fmt.Errorf("revision %d, compacted %d", got.Revision, got.Compacted),
		}
	}
	*c = got
	return nil
}

// Env is the range in which a command or read is evaluated.
type Env struct {
	Range    base.RangeID // the range whose leases are used; not needed by commands without a lease
	Keyspace base.KeyspaceID
	// Converted is set if Keyspace was created as a single-range keyspace, and is being or has been converted to a
	// sharded keyspace. Its revisions are then derived from the time.
	Converted  bool
	Start, End []byte // the range's span of user keys; an empty End means the end of the keyspace

	// Counters are the range's revisions in the engine state that is being read. A write with an effect raises
	// Revision, a compaction raises Compacted.
	Counters Counters

	// NowMicros is the time of the command, from which revisions of sharded keyspaces are derived. Apply copies it from
	// the command.
	NowMicros int64

	// Bulk holds the range's unfinished bulk deletions in the reader's state. A command may add one.
	Bulk *BulkDeletes
	// Deferred is the bulk deletion that the command has started, if the response must wait until that deletion
	// finishes.
	Deferred *kvpb.BulkDelete
	// EventsOmitted is set by a command that added a bulk deletion, or whose events are too large. Events is then
	// incomplete.
	EventsOmitted bool
	// DeleteBytes limits how much a command deletes at once (deleteCost); 0 means no limit.
	DeleteBytes int

	// Intents are the transactions over several ranges that the range has prepared.
	Intents Intents
	// Blocker is the intent for which a command or read must wait, after ErrLocked.
	Blocker *kvpb.TxnIntent

	// Meter, if not nil, is charged for the pairs that a read collects. Commands ignore it.
	Meter Meter
	// Tallies, if not nil, lets a read count keys without visiting all of them. Commands ignore it.
	Tallies Tallies
	// WantResponse is false if no client waits for the response. Data that only the response needs is then not read.
	WantResponse bool
	// ResponseTooLarge is set by a command whose response exceeds MaxTxnReadBytes or Applier.LimitResponses. Its writes
	// are complete, but its response must be discarded.
	ResponseTooLarge bool

	// Events, if not nil, receives the changes in order: the final version of each key that a command wrote. With
	// WantPrev each event includes the previous version, for which a put may need an extra lookup in the engine.
	Events   *[]Event
	WantPrev bool
}

// Event is a change of a key. Its bytes belong to the command or are copies: they stay valid and are never modified.
type Event struct {
	Key []byte
	// Record is the version written. Record.Sub orders the changes of a revision.
	Record Record
	Prev   *Record // the previous version, if requested and if it existed
}

// NextRevision returns the revision for the command's writes. In a sharded keyspace, that is at least the command's
// time. The time is ignored while the range has a ceiling, because revisions must then stay below it.
func (e *Env) NextRevision() base.Revision {
	next := e.Counters.Revision + 1
	if (!e.Keyspace.Single() || e.Converted) && e.Intents.Ceiling() == NoCeiling {
		next = max(next, base.Revision(e.NowMicros))
	}
	return next
}
