package linearizability

import (
	"time"

	"google.golang.org/protobuf/proto"
)

// Outcome is what a client knows about the effect of its request.
type Outcome uint8

// Outcomes. The zero value is Unknown, which claims nothing about the request.
const (
	Unknown Outcome = iota // may have taken effect, may still do so, or may never do so
	OK                     // the client received a response
	Failed                 // had no effect, and never will
)

func (o Outcome) String() string {
	switch o {
	case OK:
		return "ok"
	case Failed:
		return "failed"
	default:
		return "unknown"
	}
}

// Op is a request of a client and its outcome. Request and Response are usually messages of etcd's KV and Lease
// services. A watch uses the messages of historypb, and workloads that observe the cluster use ListNodes, ListRanges
// and Ask. The messages must not be modified after they were added to a history.
type Op struct {
	Client   int    // a client has one request at a time; after an unknown outcome, models treat it as a new process
	Keyspace uint64 // keys and revisions of different keyspaces are unrelated
	Request  proto.Message
	// Invoked and Returned order all events of the run. They are counters, not times. Returned is 0 if there was no
	// response. The request may then take effect at any time after Invoked.
	Invoked, Returned int64
	// Began and Ended are the times of invocation and return since the start of the run, by the driver's clock. They
	// are 0 if the history has no clock. Lease checks need them.
	Began, Ended time.Duration
	Outcome      Outcome
	Response     proto.Message // nil unless the outcome is OK
	Err          string        // error received by the client
	// Position is the position of a write among all writes of its keyspace. It is -1 if the write had no effect, and 0
	// if the driver (the simulator or the Jepsen harness) does not know. It only speeds up the search for a valid
	// order.
	Position int64
	// Final marks a request of the final phase. Faults are healed then, and every request must succeed.
	Final bool
}

// History lists the operations of all clients of a run, in order of invocation. The zero value is an empty history. It
// is not safe for concurrent use.
type History struct {
	Ops []*Op
	// Clock returns the time since the start of the run. It may be nil.
	Clock     func() time.Duration
	lastEvent int64 // number of the latest invocation or return
}

// Invoke adds a request of a client. The caller must complete the operation with Return.
func (h *History) Invoke(client int, keyspace uint64, req proto.Message) *Op {
	h.lastEvent++
	op := &Op{Client: client, Keyspace: keyspace, Request: req, Invoked: h.lastEvent}
	if h.Clock != nil {
		op.Began = h.Clock()
	}
	h.Ops = append(h.Ops, op)
	return op
}

// Return completes an operation. resp must be nil unless outcome is OK.
func (h *History) Return(op *Op, outcome Outcome, resp proto.Message, errText string) {
	h.lastEvent++
	op.Returned, op.Outcome, op.Response, op.Err = h.lastEvent, outcome, resp, errText
	if h.Clock != nil {
		op.Ended = h.Clock()
	}
	if outcome == Unknown {
		op.Returned = 0
	}
}

// Violation describes a violated property.
type Violation struct {
	Checker string // name of the checker
	What    string // expected and observed, with keys and revisions
	Ops     []*Op  // a minimal set of operations that shows the violation
}

// Checker tests a finished history for one property. A checker that exceeds its limits must report a violation.
type Checker struct {
	Name  string
	Check func(*History) []Violation
}
