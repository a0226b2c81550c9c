package linearizability

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/linearizability/historypb"
)

// A history records a watch as one operation: a historypb.WatchRequest, and a response with everything that the watch
// received. A run receives millions of events, so they are encoded compactly: revisions as differences, keys as indexes
// into a table. An event takes about twenty bytes, most of them for its value.

// WatchMessageKind is the kind of a response to a watch.
type WatchMessageKind uint8

// Kinds of responses.
const (
	// Created confirms the creation of the watch. Revision is the revision in the response header.
	Created WatchMessageKind = iota + 1
	// Events carries events. Revision is the revision in the response header. If Fragment is set, the events of the
	// last revision continue in the next response.
	Events
	// Progress reports that all events up to Revision were sent.
	Progress
	// Compacted reports that a compaction canceled the watch. Revision is the lowest revision that is still available.
	Compacted
)

// WatchMessage is one response to a watch.
type WatchMessage struct {
	Kind     WatchMessageKind
	At       time.Duration // time of receipt, by the driver's clock
	Revision int64
	Fragment bool
	Events   []WatchEvent
}

// WatchEvent is an event received by a watch.
type WatchEvent struct {
	KeyVersion
	Key     string
	Deleted bool
	Prev    *KeyVersion // nil if the response did not include the previous version
}

// KeyVersion is a version of a key. For a deletion only Revision is set.
type KeyVersion struct {
	Revision, Create, Version, Lease int64
	Value                            string
}

// WatchRecorder records what one watch receives. A driver creates one for each WatchRequest, reports every response in
// order, and finally calls Response. It is not safe for concurrent use.
type WatchRecorder struct {
	startRevision int64
	log           []byte
	keys          map[string]uint64
	resp          historypb.WatchResponse
	lastTime      time.Duration
	rev           int64 // the previous revision: the next one is encoded as a difference
	partial       int64 // revision of which only a fragment was received; 0 if none
}

// NewWatchRecorder returns a recorder for a request that starts at the revision `from`, or at the current revision if
// that is 0.
func NewWatchRecorder(from int64) *WatchRecorder {
	return &WatchRecorder{startRevision: from, keys: make(map[string]uint64)}
}

// Created records that the watch was created.
func (f *WatchRecorder) Created(at time.Duration, revision int64) {
	f.begin(Created, at, revision)
	f.resp.Next = f.startRevision
	if f.startRevision == 0 {
		f.resp.Next = revision + 1
	}
}

// Progress records a progress notification.
func (f *WatchRecorder) Progress(at time.Duration, revision int64) {
	f.begin(Progress, at, revision)
	f.resp.Next = max(f.resp.Next, revision+1)
}

// Compacted records that the watch was canceled because the history before revision was compacted.
func (f *WatchRecorder) Compacted(at time.Duration, revision int64, reason string) {
	f.begin(Compacted, at, revision)
	f.resp.Compacted, f.resp.Reason = revision, reason
}

// Broken records that the stream broke, or that the watch ended for another reason.
func (f *WatchRecorder) Broken(reason string) { f.resp.Broken, f.resp.Reason = true, reason }

// Events records a response with events. revision is that of its header.
func (f *WatchRecorder) Events(at time.Duration, revision int64, events []*mvccpb.Event, fragment bool) {
	f.begin(Events, at, revision)
	flag := uint64(0)
	if fragment {
		flag = 1
	}
	f.writeUint(flag)
	f.writeUint(uint64(len(events)))
	for _, e := range events {
		f.writeEvent(e)
	}
	f.partial = 0
	if len(events) > 0 {
		if last := events[len(events)-1].Kv.GetModRevision(); fragment {
			f.partial = last
			f.resp.Next = max(f.resp.Next, last)
		} else {
			f.resp.Next = max(f.resp.Next, last+1)
		}
	}
	f.resp.Events += int64(len(events))
}

// Received returns the number of events received.
func (f *WatchRecorder) Received() int64 { return f.resp.Events }

// Next returns the lowest revision of which events may still be missing; 0 if the watch was not created.
func (f *WatchRecorder) Next() int64 { return f.resp.Next }

// IsDone reports whether the watch has reached an end condition of the request other than the time limit. A watch never
// ends in the middle of a revision.
func (f *WatchRecorder) IsDone(req *historypb.WatchRequest) bool {
	return f.partial == 0 && (req.UntilEvents > 0 && f.resp.Events >= req.UntilEvents ||
		req.UntilRevision > 0 && f.resp.Next > req.UntilRevision)
}

// Response returns the response of the operation. The recorder must not be used afterwards.
func (f *WatchRecorder) Response() *historypb.WatchResponse {
	f.resp.Keys = make([][]byte, len(f.keys))
	for key, i := range f.keys {
		f.resp.Keys[i] = []byte(key)
	}
	f.resp.Log = f.log
	return &f.resp
}

func (f *WatchRecorder) begin(kind WatchMessageKind, at time.Duration, revision int64) {
	f.writeUint(uint64(kind))
	micros := at / time.Microsecond * time.Microsecond
	f.writeInt(int64((micros - f.lastTime) / time.Microsecond))
	f.lastTime = micros
	f.writeRevision(revision)
}

func (f *WatchRecorder) writeUint(v uint64) { f.log = binary.AppendUvarint(f.log, v) }
func (f *WatchRecorder) writeInt(v int64)   { f.log = binary.AppendVarint(f.log, v) }

func (f *WatchRecorder) writeRevision(rev int64) {
	f.writeInt(rev - f.rev)
	f.rev = rev
}

// Flags of an event.
const (
	flagDeleted = 1 << iota
	flagPrev
	flagLease
	flagPrevLease
)

func (f *WatchRecorder) writeEvent(e *mvccpb.Event) {
	key := string(e.Kv.GetKey())
	i, ok := f.keys[key]
	if !ok {
		i = uint64(len(f.keys))
		f.keys[key] = i
	}
	flags := uint64(0)
	if e.Type == mvccpb.Event_DELETE {
		flags |= flagDeleted
	}
	if e.PrevKv != nil {
		flags |= flagPrev
	}
	if e.Kv.GetLease() != 0 {
		flags |= flagLease
	}
	if e.PrevKv.GetLease() != 0 {
		flags |= flagPrevLease
	}
	f.writeUint(i)
	f.writeUint(flags)
	f.writeRevision(e.Kv.GetModRevision())
	f.writeVersion(e.Kv, e.Kv.GetModRevision(), flags&flagLease != 0)
	if e.PrevKv != nil {
		f.writeInt(e.Kv.GetModRevision() - e.PrevKv.ModRevision)
		f.writeVersion(e.PrevKv, e.PrevKv.ModRevision, flags&flagPrevLease != 0)
	}
}

// writeVersion writes the fields of a version other than its revision.
func (f *WatchRecorder) writeVersion(kv *mvccpb.KeyValue, rev int64, lease bool) {
	f.writeInt(rev - kv.GetCreateRevision())
	f.writeInt(kv.GetVersion())
	if lease {
		f.writeInt(kv.GetLease())
	}
	f.writeUint(uint64(len(kv.GetValue())))
	f.log = append(f.log, kv.GetValue()...)
}

// DecodeWatchLog decodes the log of a response.
func DecodeWatchLog(resp *historypb.WatchResponse) ([]WatchMessage, error) {
	r := &watchLogReader{log: resp.Log}
	for _, k := range resp.Keys {
		r.keys = append(r.keys, string(k))
	}
	var out []WatchMessage
	for len(r.log) > 0 && r.err == nil {
		out = append(out, r.message())
	}
	if r.err != nil {
		return nil, r.err
	}
	return out, nil
}

type watchLogReader struct {
	log      []byte
	keys     []string
	lastTime time.Duration
	rev      int64
	err      error
}

var errWatchLog = errors.New("invalid log of a watch")

func (r *watchLogReader) fail() { r.log, r.err = nil, errWatchLog }

func (r *watchLogReader) uint() uint64 {
	v, n := binary.Uvarint(r.log)
	if n <= 0 {
		r.fail()
		return 0
	}
	r.log = r.log[n:]
	return v
}

func (r *watchLogReader) int() int64 {
	v, n := binary.Varint(r.log)
	if n <= 0 {
		r.fail()
		return 0
	}
	r.log = r.log[n:]
	return v
}

func (r *watchLogReader) revision() int64 {
	r.rev += r.int()
	return r.rev
}

func (r *watchLogReader) message() WatchMessage {
	m := WatchMessage{Kind: WatchMessageKind(r.uint())}
	r.lastTime += time.Duration(r.int()) * time.Microsecond
	m.At, m.Revision = r.lastTime, r.revision()
	switch m.Kind {
	case Created, Progress, Compacted:
	case Events:
		m.Fragment = r.uint() == 1
		n := r.uint()
		if n > uint64(len(r.log)) {
			r.fail()
			return m
		}
		m.Events = make([]WatchEvent, 0, n)
		for range n {
			m.Events = append(m.Events, r.event())
		}
	default:
		r.fail()
	}
	return m
}

func (r *watchLogReader) event() (e WatchEvent) {
	i := r.uint()
	if i >= uint64(len(r.keys)) {
		r.fail()
		return e
	}
	flags := r.uint()
	e.Key, e.Deleted = r.keys[i], flags&flagDeleted != 0
	e.KeyVersion = r.version(r.revision(), flags&flagLease != 0)
	if flags&flagPrev != 0 {
		prev := r.version(e.Revision-r.int(), flags&flagPrevLease != 0)
		e.Prev = &prev
	}
	return e
}

func (r *watchLogReader) version(rev int64, lease bool) KeyVersion {
	v := KeyVersion{Revision: rev, Create: rev - r.int(), Version: r.int()}
	if lease {
		v.Lease = r.int()
	}
	n := r.uint()
	if n > uint64(len(r.log)) {
		r.fail()
		return v
	}
	v.Value = string(r.log[:n])
	r.log = r.log[n:]
	return v
}

func (m WatchMessage) String() string {
	s := fmt.Sprintf("%s at %s, revision %d",
		[]string{"nothing", "created", "events", "progress", "compacted"}[min(int(m.Kind), 4)], m.At, m.Revision)
	if m.Fragment {
		s += ", a fragment"
	}
	for _, e := range m.Events {
		s += ", " + e.String()
	}
	return s
}

func (e WatchEvent) String() string {
	s := fmt.Sprintf("%q=%q@%d", e.Key, e.Value, e.Revision)
	if e.Deleted {
		s = fmt.Sprintf("%q deleted@%d", e.Key, e.Revision)
	}
	if e.Prev != nil {
		s += fmt.Sprintf(" (before: %q@%d)", e.Prev.Value, e.Prev.Revision)
	}
	return s
}
