package multiraft

import (
	"errors"
	"sync/atomic"
	"time"

	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
)

// A stamp is a number in the file of a member's log, which the caller advances and remembers. So the caller can tell
// that the file was replaced by an older version. The key rolledBackKey then has the ID of the member.
const stampKey, rolledBackKey = "stamp", "rolled-back"

// admitPatience is how long a member waits for Admit before it talks to the others anyway. See shard.StartPatience.
const admitPatience = 10 * time.Second

var errHeld = errors.New("the member waits until its stamp has been checked")

// stamps is the state of a member's stamp.
type stamps struct {
	latest       uint64
	term, index  uint64 // of the log at that stamp
	isAdmitted   bool
	isDue        bool // Admit was called after that stamp
	isRolledBack atomic.Bool
}

// Admit lets the member talk to the others if isCurrent accepts its stamp. Otherwise it stops the member for good. It
// must not overlap with AdvanceStamp.
func (m *Member) Admit(isCurrent func(stamp uint64) bool) error {
	if m.IsRolledBack() {
		return nil
	}
	if !isCurrent(m.stamps.latest) {
		m.stamps.isRolledBack.Store(true)
		err := m.log.SetUint64([]byte(rolledBackKey), m.Name.Member)
		return errors.Join(err, m.Stop())
	}
	m.stamps.isAdmitted, m.stamps.isDue = true, true
	m.Transport.stream.heldUntil.Store(nil)
	return nil
}

// AdvanceStamp stores the next stamp, if an admitted member has changed since the latest one. It returns the new stamp,
// or 0.
func (m *Member) AdvanceStamp(next func(stamp uint64) uint64) uint64 {
	s, term, index := &m.stamps, m.CurrentTerm(), m.LastIndex()
	if !s.isAdmitted || !s.isDue && term == s.term && index == s.index {
		return 0
	}
	stamp := next(s.latest)
	if m.log.SetUint64([]byte(stampKey), stamp) != nil { // the member has stopped, or its disk fails
		return 0
	}
	s.latest, s.term, s.index, s.isDue = stamp, term, index, false
	return stamp
}

// IsRolledBack reports whether Admit has ever refused the member.
func (m *Member) IsRolledBack() bool { return m.stamps.isRolledBack.Load() }

// loadStamp reads the stamp of a member that does not run yet, and holds back its connections.
func (m *Member) loadStamp() error {
	stamp, stampErr := m.readNumber(stampKey)
	refused, refusedErr := m.readNumber(rolledBackKey)
	m.stamps.latest = stamp
	m.stamps.isRolledBack.Store(refused == m.Name.Member) // a recovery gives the log to a new member
	m.Transport.stream.heldUntil.Store(new(time.Now().Add(admitPatience)))
	return errors.Join(stampErr, refusedErr)
}

// readNumber returns 0 for a key that does not exist.
func (m *Member) readNumber(key string) (uint64, error) {
	n, err := m.log.GetUint64([]byte(key))
	if errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return 0, nil
	}
	return n, err
}

func (s *stream) isHeld() bool {
	until := s.heldUntil.Load()
	return until != nil && time.Now().Before(*until)
}
