package conf

import (
	"encoding/json"
	"hash/crc32"
	"sync"
	"sync/atomic"
)

// LiveSettings are the settings of all servers on a node. They are safe for concurrent use.
type LiveSettings struct {
	applying sync.Mutex
	layers   Layers                   // guarded by applying
	inForce  atomic.Pointer[Settings] // the result of layers, or of the layers that are being applied
}

// Layers are the two sources of the settings.
type Layers struct {
	File     Settings // from the configuration file
	Document Settings // from Cairn
}

// Load returns the settings in force, which the caller must not change. It never waits.
func (s *LiveSettings) Load() *Settings { return s.inForce.Load() }

// TLS returns the mode in force. It is TLSOff if s is nil, or has no settings yet.
func (s *LiveSettings) TLS() TLSMode {
	if s == nil || s.Load() == nil {
		return TLSOff
	}
	return s.Load().TLS
}

// Store puts settings in force. The caller holds the lock.
func (s *LiveSettings) Store(next *Settings) { s.inForce.Store(next) }

// Lock waits until no change is being applied. The caller may read and change the layers until it calls unlock.
func (s *LiveSettings) Lock() (_ *Layers, unlock func()) {
	s.applying.Lock()
	return &s.layers, s.applying.Unlock
}

// TryDocument returns the document. ok is false while the lock is held.
func (s *LiveSettings) TryDocument() (_ Settings, ok bool) {
	if !s.applying.TryLock() {
		return Settings{}, false
	}
	defer s.applying.Unlock()
	return s.layers.Document, true
}

// Checksum lets two agents find out whether they have the same document.
func (s *Settings) Checksum() uint32 {
	text, _ := json.Marshal(s) // the agent stores its document in this form
	return crc32.ChecksumIEEE(text)
}
