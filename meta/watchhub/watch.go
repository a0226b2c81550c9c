package watchhub

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// StreamID identifies a client's stream, or another consumer. A stream gets the responses of all its watches in one
// order.
type StreamID uint64

// Spec is a client's request for a watch.
type Spec struct {
	Keyspace base.KeyspaceID
	// The watch covers the keys in [Start, End). An empty End is the end of the keyspace. One key is [key, key+"\x00").
	Start, End []byte
	From       base.Revision // 0: from the next write on
	PrevKV     bool          // with the previous version, unless that is compacted
	NoPut      bool
	NoDelete   bool
	Progress   bool // report progress when nothing was sent for WatchProgressInterval
	Fragment   bool // a response that is too large may be split
	// Refusal, if set, is the reason with which the watch is refused, in its turn among the stream's other requests.
	Refusal string
}

// Event is a change of one key. All watches that get it share it, so it is never modified.
type Event struct {
	Key      []byte
	Revision base.Revision
	Delete   bool
	Wire     []byte // mvccpb.Event without the previous version, encoded once
	WithPrev []byte // the same with the previous version; nil if there is none, or it was not looked up
}

// Applied reports what a replica on this node has applied. The reports about a range are consecutive.
type Applied struct {
	Range      base.RangeID
	Descriptor *metapb.RangeDescriptor // after the events
	// Events has all changes with revisions in [From, Next). From is normally the Next of the previous report. A higher
	// From means a gap, for example because the replica applied a snapshot.
	From      base.Revision
	Next      base.Revision
	Prev      bool          // every event with a previous version has WithPrev
	Events    []*Event      // by revision, and in write order within one
	Compacted base.Revision // the lowest readable revision
}

// Subscription starts or ends the reports of a range's replica on this node (Applied), with or without previous
// versions. The first report follows at once, even without events, and gives the replica's position. The range may have
// no replica here yet: its reports start once it has.
type Subscription struct {
	Range        base.RangeID
	Events, Prev bool
}

// RequestKind is the kind of a Request.
type RequestKind uint8

// Kinds of a Request.
const (
	// Pull asks the range that holds Start for the changes of [Start, End), beginning at the revision From. It is sent
	// as a kvpb.ChangesRequest.
	Pull RequestKind = iota + 1
	// Close raises the revisions of the ranges in Idle, with one log entry each. Ranges that cannot be raised are
	// skipped.
	Close
	// Now asks for the current revision of the span: at least the revision of every write that was acknowledged before
	// the request.
	Now
)

// Request is a request that the hub needs answered. It gets one Response, unless it is cancelled. Its contents are
// never modified.
type Request struct {
	Kind       RequestKind
	ID         uint64
	Keyspace   base.KeyspaceID
	Start, End []byte
	// From is the first revision that a Pull wants. With 0, the Pull wants no events, but only the range that holds
	// Start and its next revision.
	From base.Revision
	Prev bool
	// Wait makes a Pull long-poll if there are no changes. It then returns after WatchPollTime at the latest, or when
	// the range no longer holds all of [Start, End).
	Wait      bool
	WakeAbove base.Revision // with Wait: answer also once the range is above this revision
	// With Wait, unless 0: answer also once the range is compacted at this revision or above.
	WakeAtCompaction base.Revision
	Idle             []IdleSpan // the ranges of a Close
	AllowPartial     bool       // the page may end within a revision that is larger than a page
	Rest             Rest       // where in the revision From the wanted changes start
}

// IdleSpan names a range to close. The revision of the range that holds Key is raised to the current time, or to Above
// if that is higher. Above is valid even if it is ahead of the clock, because another range of the keyspace has already
// reached it.
type IdleSpan struct {
	Key   []byte
	Above base.Revision // the highest revision of the events that wait for the range
}

// Page answers a Pull. It has all changes of [Start, End), the part of the requested span that one range holds, from
// the requested revision up to Next, exclusive.
type Page struct {
	Range      base.RangeID
	Start, End []byte
	Next       base.Revision
	Events     []*Event
	Compacted  base.Revision // the range's compaction mark; if it is above the requested revision, there are no events
	Rest       Rest          // if set, the page has a part of the revision Next, and nothing else
}

// Response answers a Request.
type Response struct {
	Page     *Page
	Revision base.Revision // the answer to Now
	// Err is the failure of the request. A *base.KeyspaceDropped ends the streams of the keyspace. After any other
	// error, the hub retries after a pause.
	Err error
}

// OutKind is the kind of an Out.
type OutKind uint8

// Kinds of an Out.
const (
	Created OutKind = iota + 1
	// Events carries events of one watch, about WatchResponseBytes at most unless a single revision is larger. If
	// Fragment is set, the next response continues it.
	Events
	// Progress is a progress notification. If Watch is -1, it applies to all watches of the stream.
	Progress
	// Canceled reports that a watch has ended. If Watch is -1, the create request was refused, which etcd reports as
	// created and canceled in one response.
	Canceled
)

// Out is a response on a stream.
type Out struct {
	Kind      OutKind
	Stream    StreamID
	Watch     int64
	Revision  base.Revision // the revision in the header; never decreases for a watch
	Events    []*Event
	Prev      bool // the watch wants Event.WithPrev, where there is one
	Fragment  bool
	Compacted base.Revision // for Canceled: the lowest revision at which a watch can start
	Reason    string        // for Canceled
	Bytes     int           // approximate size on the wire, to be passed to Sent
}

// End reports that a stream has ended because its keyspace was dropped. No response follows.
type End struct {
	Stream StreamID
	Err    error
}

// Effects is the output of a step.
type Effects struct {
	Out           []Out
	Ends          []End
	Requests      []Request
	Cancel        []uint64       // IDs of requests whose responses are no longer wanted
	Subscriptions []Subscription // changed ones only
	Wake          base.Instant   // when to step again; 0: no timer is set
}
