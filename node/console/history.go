package console

import (
	"encoding/json"
	"maps"
	"slices"
	"sync"
)

// frame is one change of the view.
type frame struct {
	Time int64 `json:"time"`
	// Whole is set if the frame replaces all entries.
	Whole bool `json:"whole,omitempty"`
	// Set has the new entries by key. JSON's null deletes an entry.
	Set     map[string]json.RawMessage `json:"set,omitempty"`
	Events  []event                    `json:"events,omitempty"`
	Omitted uint64                     `json:"omitted,omitempty"` // number of events that were left out
}

// encodedFrame is a frame as JSON. It is encoded once, for all streams.
type encodedFrame struct {
	time int64
	json []byte
}

// history holds the oldest view that is kept, and all frames since then. It is safe for concurrent use.
type history struct {
	mu      sync.Mutex
	base    frame
	frames  []encodedFrame // elements are never overwritten, so readers use the slice without the lock
	first   uint64         // position of frames[0]
	bytes   int
	changed chan struct{} // closed by the next frame
}

func newHistory() *history {
	return &history{base: frame{Whole: true, Set: map[string]json.RawMessage{}}, changed: make(chan struct{})}
}

// add appends a frame, and merges the oldest frames into h.base while the history exceeds historyBytes or historySpan.
func (h *history) add(f encodedFrame) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.frames, h.bytes = append(h.frames, f), h.bytes+len(f.json)
	for len(h.frames) > 1 && (h.bytes > historyBytes || h.frames[0].time < f.time-historySpan.Milliseconds()) {
		h.base.apply(h.frames[0].json)
		h.frames, h.first, h.bytes = h.frames[1:], h.first+1, h.bytes-len(h.frames[0].json)
	}
	close(h.changed)
	h.changed = make(chan struct{})
}

// start returns the oldest view that is kept, and the position of the frame after it.
func (h *history) start() (base frame, next uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return frame{Time: h.base.Time, Whole: true, Set: maps.Clone(h.base.Set)}, h.first
}

// since returns the frames from a position on, and a channel that is closed when there are more. It returns false if
// they are no longer kept.
func (h *history) since(next uint64) (frames []encodedFrame, more <-chan struct{}, ok bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if next < h.first {
		return nil, nil, false
	}
	return slices.Clip(h.frames[next-h.first:]), h.changed, true
}

// apply applies the changes of an encoded frame to f, which must be a whole frame.
func (f *frame) apply(encoded []byte) {
	var change frame
	if json.Unmarshal(encoded, &change) != nil {
		return // only valid frames are added
	}
	f.Time = change.Time
	if change.Whole {
		clear(f.Set)
	}
	for key, value := range change.Set {
		f.Set[key] = value
		if string(value) == "null" {
			delete(f.Set, key)
		}
	}
}

// encode returns JSON for one of this package's types, which cannot fail: they hold only strings, integers and finite
// numbers.
func encode(v any) []byte {
	b, _ := json.Marshal(v)
	return b
}
