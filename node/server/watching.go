package server

import (
	"sync"

	"github.com/cairndb/cairn/internal/base"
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

// led reports whether the ranges in which a stream's watches begin have leaders.
func (w *watchStream) led(known map[base.KeyspaceID]bool) bool {
	if !w.s.cfg.splits(w.ks) {
		return w.s.firstLed(w.ks, known)
	}
	w.mu.Lock()
	keys := w.keys
	w.mu.Unlock()
	for _, key := range keys {
		if !w.s.cfg.hasLeader(w.ks, key) {
			return false
		}
	}
	return true
}
