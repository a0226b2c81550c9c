package etcdapi

import (
	"slices"
	"sync/atomic"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/meta/watchhub"
)

// responsePlan arranges the queued output of a watch stream into responses. It merges consecutive events of a watch, so
// that a client that is slightly behind gets many events in one message.
type responsePlan struct {
	outs      []watchhub.Out
	spare     []watchhub.Out  // spare buffer for the stream's next queue
	starts    []int32         // indexes in outs at which a response begins
	next      []int32         // index of the next element of the same response; 0: none
	tail      []int32         // last element of the response that begins at this index
	bytes     []int           // size of the response that begins at this index
	lastStart map[int64]int32 // start of the latest response of each watch

	runs       []eventRun    // events of the current response
	prev       *sharedEvents // the events of the previous response, which the next one can often reuse
	serverLast *lastEvents   // the events that any stream has encoded last, likewise for reuse
	term       uint64        // current term; 0 if not read since arrange
	heads      []byte        // buffer for the encoded responses without events
	messages   []EncodedResponse
}

// sharedEvents holds the events of a response, used by all streams that send them. It is immutable.
type sharedEvents struct {
	runs    []eventRun
	section section
	term    uint64 // the Raft term when the events were first sent
}

// lastEvents holds the events most recently sent by any stream of a server. Many clients with the same watch get an
// event at the same time; the first one encodes it for all.
type lastEvents = atomic.Pointer[sharedEvents]

func newPlan(l *lastEvents) *responsePlan {
	return &responsePlan{lastStart: make(map[int64]int32), serverLast: l}
}

// arrange arranges outs into responses.
func (p *responsePlan) arrange(outs []watchhub.Out) {
	p.outs, p.term = outs, 0
	p.starts = p.starts[:0]
	p.next, p.tail, p.bytes = resized(p.next, len(outs)), resized(p.tail, len(outs)), resized(p.bytes, len(outs))
	// barrier is the index of the last output that has no events, such as a progress notification. Such output may
	// refer to the events before it, so no events are merged across it.
	barrier := int32(0)
	for i := range outs {
		o, at := &outs[i], int32(i)
		p.next[i], p.tail[i], p.bytes[i] = 0, at, o.Bytes
		if o.Kind != watchhub.Events {
			barrier = at
		} else if len(outs) > 1 {
			h, ok := p.lastStart[o.Watch]
			if ok && h >= barrier && !outs[h].Fragment && !o.Fragment &&
				p.bytes[h]+o.Bytes <= watchhub.WatchResponseBytes {
				assert.Debug(outs[h].Kind == watchhub.Events && outs[h].Watch == o.Watch,
					"events are merged into the response of another watch")
				p.next[p.tail[h]], p.tail[h] = at, at
				p.bytes[h] += o.Bytes
				continue
			}
			p.lastStart[o.Watch] = at
		}
		p.starts = append(p.starts, at)
	}
	clear(p.lastStart)
}

func resized[T any](s []T, n int) []T {
	if cap(s) < n {
		return make([]T, n)
	}
	return s[:n]
}

// encode returns the response that begins at index at.
func (p *responsePlan) encode(header headerFields, at int32) *EncodedResponse {
	end := &p.outs[p.tail[at]] // its revision applies to the whole response
	if room := responseBytes + len(end.Reason); cap(p.heads)-len(p.heads) < room {
		p.heads = make([]byte, 0, max(responseBytes*min(len(p.starts), responsesPerAlloc), room))
	}
	if len(p.messages) == 0 {
		p.messages = make([]EncodedResponse, min(len(p.starts), responsesPerAlloc))
	}
	e := &p.messages[0]
	p.messages = p.messages[1:]
	e.message = append(e.fixed[:0], &e.head)
	term := uint64(0)
	if end.Kind == watchhub.Events {
		x := p.sharedEventsAt(header, at)
		e.message, term = append(e.message, x.section...), x.term
	} else {
		term = p.termNow(header)
	}
	begin := len(p.heads)
	p.heads = header.appendHead(p.heads, end, term)
	e.head = p.heads[begin:len(p.heads):len(p.heads)]
	return e
}

// sharedEventsAt returns the events of the response that begins at index at, and encodes them if no stream has done so.
func (p *responsePlan) sharedEventsAt(header headerFields, at int32) *sharedEvents {
	p.runs = p.runs[:0]
	for i := at; ; i = p.next[i] {
		p.runs = append(p.runs, eventRun{p.outs[i].Events, p.outs[i].Prev})
		if p.next[i] == 0 {
			break
		}
	}
	if p.prev != nil && sameRuns(p.runs, p.prev.runs) {
		return p.prev
	}
	p.prev = p.serverLast.Load()
	if p.prev == nil || !sameRuns(p.runs, p.prev.runs) {
		p.prev = &sharedEvents{runs: slices.Clone(p.runs), section: newSection(p.runs), term: p.termNow(header)}
		p.serverLast.Store(p.prev)
	}
	return p.prev
}

func (p *responsePlan) termNow(header headerFields) uint64 {
	if p.term == 0 {
		p.term = header.term()
	}
	return p.term
}

// responsesPerAlloc is the number of responses for which buffers are allocated together.
const responsesPerAlloc = 128

// release drops the references to planned output.
func (p *responsePlan) release() {
	clear(p.runs[:cap(p.runs)])
	p.outs, p.prev, p.heads, p.messages = nil, nil, nil, nil
}
