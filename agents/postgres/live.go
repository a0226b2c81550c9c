package postgres

import (
	"sync"
	"sync/atomic"
)

// liveSettings are the settings of all servers on a node. They are safe for concurrent use.
type liveSettings struct {
	applying sync.Mutex
	layers   layers                   // guarded by applying
	inForce  atomic.Pointer[Settings] // the result of layers, or of the layers that are being applied
}

// layers are the two sources of the settings.
type layers struct {
	file     Settings // from the configuration file
	document Settings // from Cairn
}

// Load returns the settings in force, which the caller must not change. It never waits.
func (s *liveSettings) Load() *Settings { return s.inForce.Load() }

// Store puts settings in force. The caller holds the lock.
func (s *liveSettings) Store(next *Settings) { s.inForce.Store(next) }

// lock waits until no change is being applied. The caller may read and change the layers until it calls unlock.
func (s *liveSettings) lock() (_ *layers, unlock func()) {
	s.applying.Lock()
	return &s.layers, s.applying.Unlock
}

// tryDocument returns the document. ok is false while the lock is held.
func (s *liveSettings) tryDocument() (_ Settings, ok bool) {
	if !s.applying.TryLock() {
		return Settings{}, false
	}
	defer s.applying.Unlock()
	return s.layers.document, true
}
