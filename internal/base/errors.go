package base

import (
	"errors"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/metapb"
)

// Errors of a request that reached a node. Each contains what the caller needs to continue. node/service maps them to
// gRPC status codes.

// NotLeader reports that this replica cannot serve the request, which had no effect. Retry on HintNode if it is known.
type NotLeader struct {
	Range       RangeID
	HintNode    NodeID // 0 if unknown
	HintReplica ReplicaID
}

func (e *NotLeader) Error() string {
	if e.HintNode == 0 {
		return fmt.Sprintf("%s: not the leader, and the leader is unknown", e.Range)
	}
	return fmt.Sprintf("%s: not the leader; try %s", e.Range, e.HintNode)
}

// RangeMoved reports that the range does not contain the requested keys, or that the node has no replica of it
// (Absent). The request had no effect. Descriptors are those known to the node.
type RangeMoved struct {
	Range       RangeID
	Descriptors []*metapb.RangeDescriptor
	Absent      bool
}

func (e *RangeMoved) Error() string {
	why := "the range does not contain the requested keys"
	if e.Absent {
		why = "this node has no replica of the range"
	}
	return fmt.Sprintf("%s: %s; %d known descriptors attached", e.Range, why, len(e.Descriptors))
}

// SeveralRanges reports that the keys of a request are in several ranges, although it must be in one. The request had
// no effect. Descriptors lists the range of the first key, and any later ranges that the node knows.
type SeveralRanges struct{ Descriptors []*metapb.RangeDescriptor }

func (e *SeveralRanges) Error() string {
	s := "the request touches keys of more than one range, but must stay within one"
	for i, d := range e.Descriptors {
		sep := ", "
		if i == 0 {
			sep = ": "
		}
		s += fmt.Sprintf("%s%s [%q, %q)", sep, RangeID(d.GetRangeId()), d.GetStart(), d.GetEnd())
	}
	return s
}

// NoKeyspace reports that no keyspace has this name. The request had no effect.
type NoKeyspace struct{ Name string }

func (e *NoKeyspace) Error() string {
	return fmt.Sprintf(
		"keyspace %s does not exist: list keyspaces with cairn keyspace ls, or create it with cairn keyspace create %[1]s",
		e.Name)
}

// KeyspaceDropped reports that the keyspace was dropped after the caller resolved its name. The request had no effect.
// The ID is never reused.
type KeyspaceDropped struct{ Keyspace KeyspaceID }

func (e *KeyspaceDropped) Error() string {
	return "the keyspace was dropped: list keyspaces with cairn keyspace ls"
}

// StaleGeneration reports that the descriptor has changed since the caller read it. The request had no effect.
type StaleGeneration struct {
	Range   RangeID
	Current *metapb.RangeDescriptor
}

func (e *StaleGeneration) Error() string {
	return fmt.Sprintf("%s: the descriptor has changed, and is now at generation %d",
		e.Range, e.Current.GetGeneration())
}

// Ambiguous reports that a request may or may not have taken effect, and may still do so.
type Ambiguous struct{ Cause error }

func (e *Ambiguous) Error() string { return fmt.Sprintf("outcome unknown: %v", e.Cause) }
func (e *Ambiguous) Unwrap() error { return e.Cause }

// Fenced reports that this node must not serve, because the cluster has removed it or has not registered its current
// incarnation yet. The request had no effect.
type Fenced struct{ Reason string }

func (e *Fenced) Error() string { return e.Reason }

// Throttled reports that a limit was reached. The request had no effect; retry it after RetryAfter.
type Throttled struct {
	What       string
	RetryAfter time.Duration
	Lasting    bool // the cause may last for seconds
}

func (e *Throttled) Error() string {
	return fmt.Sprintf("%s: busy; retry after %s", e.What, e.RetryAfter)
}

// Corruption reports that stored data differs from what was written. The store stops, and leaves the damaged files in
// place for diagnosis.
type Corruption struct {
	Where string
	Cause error
}

func (e *Corruption) Error() string { return fmt.Sprintf("corrupt: %s: %v", e.Where, e.Cause) }
func (e *Corruption) Unwrap() error { return e.Cause }

// ErrStopped is returned for requests to a component that is stopping.
var ErrStopped = errors.New("the node is stopping")

// RefusalKind classifies why an operator's request was rejected.
type RefusalKind uint8

// Reasons for a rejection.
const (
	RefusedMalformed RefusalKind = iota // the request is invalid in itself
	RefusedUnknown                      // it names an object that does not exist
	RefusedState                        // the current state does not permit it
	RefusedChanged                      // an object that it depends on has changed: read it again
)

// Refused reports that an operator's request was rejected and had no effect. The field Instead tells the operator what
// to do.
type Refused struct {
	For             RefusalKind
	Reason, Instead string
}

func (e *Refused) Error() string {
	if e.Instead == "" {
		return e.Reason
	}
	return e.Reason + ": " + e.Instead
}
