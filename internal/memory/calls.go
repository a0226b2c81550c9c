package memory

import "sync/atomic"

// CallKind is a class of unary calls. The classes have separate limits, so that a crowd of reads and writes does not
// keep out the calls that grant and revoke leases.
type CallKind int

// The kinds of calls.
const (
	KeyCall   CallKind = iota // reads or changes keys
	OtherCall                 // concerns leases, locks, members or maintenance
	callKinds
)

// callLimit counts the open calls of each kind. However small its request is, a call takes memory for its goroutine and
// its stream. It is safe for concurrent use.
type callLimit struct {
	max  int64 // for each kind
	open [callKinds]atomic.Int64
}

// BeginCall reports whether there is room for another call. If so, the caller must call EndCall with the same kind. It
// never waits, because a call that waits takes as much memory as one that runs.
func (s *Sender) BeginCall(kind CallKind) bool {
	if !s.calls.begin(kind) {
		return false
	}
	if !s.intake.calls.begin(kind) {
		s.calls.end(kind)
		return false
	}
	return true
}

// EndCall frees the room that BeginCall has taken.
func (s *Sender) EndCall(kind CallKind) {
	s.intake.calls.end(kind)
	s.calls.end(kind)
}

func (l *callLimit) begin(kind CallKind) bool {
	if l.open[kind].Add(1) > l.max {
		l.end(kind)
		return false
	}
	return true
}

func (l *callLimit) end(kind CallKind) { l.open[kind].Add(-1) }
