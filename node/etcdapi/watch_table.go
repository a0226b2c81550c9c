package etcdapi

import (
	"maps"
	"slices"
	"sync"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
)

// watchStreams tracks all watch streams of a server. They end when the node is fenced.
type watchStreams struct {
	mu      sync.Mutex
	streams map[*watchStream]struct{}
}

func (x *watchStreams) add(w *watchStream) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.streams == nil {
		x.streams = make(map[*watchStream]struct{})
	}
	x.streams[w] = struct{}{}
}

func (x *watchStreams) remove(w *watchStream) {
	x.mu.Lock()
	defer x.mu.Unlock()
	delete(x.streams, w)
}

// endAll ends all streams.
func (x *watchStreams) endAll(err error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for w := range x.streams {
		w.End(err)
	}
}

// watchInfo is what a stream remembers about a watch until it ends.
type watchInfo struct {
	weight int64  // how much the watch counts against the caller's limit: 1, or more for long keys
	key    []byte // start key, if the stream requires a leader of its range
}

// watchTable holds the watches of a stream. A request may not have a watch ID yet, so it is matched with its response
// by order.
type watchTable struct {
	unanswered []watchInfo
	created    map[int64]watchInfo // by watch ID; other watches have the weight 1 and no key
	keys       int                 // number of watches with a key
}

// add records a request to create a watch.
func (t *watchTable) add(info watchInfo) {
	t.unanswered = append(t.unanswered, info)
	if info.key != nil {
		t.keys++
		assert.Debug(t.keys <= watchLeaderKeys, "a stream keeps the start keys of too many watches")
	}
}

// onResponse updates the table for a response of the stream, and must see all responses in order. It returns the weight
// of the watch that o ends, or 0.
func (t *watchTable) onResponse(o *watchhub.Out) (weight int64) {
	var ended watchInfo
	refused := o.Kind == watchhub.Canceled && o.Watch == noWatch
	switch {
	case len(t.unanswered) > 0 && (refused || o.Kind == watchhub.Created):
		info := t.unanswered[0]
		t.unanswered = base.DropFirst(t.unanswered, 1)
		if refused {
			ended = info
		} else if info.weight > 1 || info.key != nil {
			if t.created == nil {
				t.created = make(map[int64]watchInfo)
			}
			t.created[o.Watch] = info
		}
	case o.Kind == watchhub.Canceled:
		ended = t.created[o.Watch]
		ended.weight = max(1, ended.weight)
		delete(t.created, o.Watch)
	}
	if ended.key != nil {
		assert.Debug(t.keys > 0, "the start key of a watch is released twice")
		t.keys--
	}
	return ended.weight
}

// startKeys returns the keys of all watches that have one.
func (t *watchTable) startKeys() [][]byte {
	keys := make([][]byte, 0, t.keys)
	for _, info := range slices.AppendSeq(slices.Clone(t.unanswered), maps.Values(t.created)) {
		if info.key != nil {
			keys = append(keys, info.key)
		}
	}
	return keys
}

// hasLeaders reports whether the ranges in which a stream's watches begin have leaders. If the stream has recorded no
// start keys, it reports whether the node knows any leader.
func (w *watchStream) hasLeaders(known map[base.KeyspaceID]bool) bool {
	if !w.api.isSharded(w.keyspace) {
		return w.api.firstRangeHasLeader(w.keyspace, known)
	}
	w.mu.Lock()
	keys := w.watches.startKeys()
	w.mu.Unlock()
	if len(keys) == 0 {
		return w.api.rangeHasLeader(w.keyspace, nil, known)
	}
	for _, key := range keys {
		if !w.api.HasLeader(w.keyspace, key) {
			return false
		}
	}
	return true
}
