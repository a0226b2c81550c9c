package etcd

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// This file notices that a member's data was replaced by an older version. The membership has the latest stamp that the
// agent has written, or got from Cairn. A member whose data lacks that stamp is lost, until the newer data returns.

// stamps is what a server knows about the need for a new stamp.
type stamps struct {
	started     chan struct{} // closed by the first call of Start
	startedOnce sync.Once
	isDue       atomic.Bool // Start was called after the latest stamp

	writing  sync.Mutex // guards the following fields, and is held while a stamp is written
	stamped  logEnd     // at the latest stamp
	isClosed bool       // the data may belong to another member
}

// logEnd changes whenever a member stores an entry, or enters a term.
type logEnd struct{ term, lastTerm, lastIndex uint64 }

// AdvanceStamps implements shard.Stamper.
func (s *Storage) AdvanceStamps(ctx context.Context) (map[shard.ID]shard.Stamp, error) {
	type result struct {
		id    shard.ID
		stamp shard.Stamp
	}
	servers := s.allServers()
	results := make(chan result, len(servers))
	for _, srv := range servers {
		go func() { results <- result{srv.currentMembership().Shard, srv.advanceStamp()} }()
	}
	all := map[shard.ID]shard.Stamp{}
	for range servers {
		select {
		case r := <-results:
			if r.stamp != 0 {
				all[r.id] = r.stamp
			}
		case <-ctx.Done(): // a disk that hangs must not keep the node from attaching again
			return nil, ctx.Err()
		}
	}
	return all, nil
}

// advanceStamp returns the member's new stamp, or 0 if the member is not active or cannot be stamped now.
func (s *server) advanceStamp() shard.Stamp {
	if !s.stamps.hasStarted() || !s.stamps.writing.TryLock() {
		return 0
	}
	defer s.stamps.writing.Unlock()
	st := s.currentStatus()
	end := logEnd{st.Term, st.LastTerm, st.LastIndex}
	isLeftAlone := s.currentMembership().Paused && s.currentState() == health.StateStopped // for an operator's work
	if s.stamps.isClosed || st.Lost || st.LastIndex == 0 || isLeftAlone {
		return 0
	}
	if isDue := s.stamps.isDue.Swap(false); !isDue && end == s.stamps.stamped {
		return 0
	}
	s.stamps.stamped = logEnd{} // after an error, the next call tries again
	stamp, err := s.readStamp(s.currentMembership())
	if err != nil {
		return 0
	}
	stamp = stamp.Next(rand.Uint64())
	if _, err := disk.WriteFile(s.path(stampFile), fmt.Sprintln(uint64(stamp))); err != nil {
		return 0 // etcd itself shows that the disk fails
	}
	s.stamps.stamped = end
	s.update(func(*shard.RaftStatus) { s.membership.requireStamp(stamp) })
	return stamp
}

// readStamp returns the stamp in the member's data, or errRolledBack if that is earlier than the one of m.
func (s *server) readStamp(m membership) (shard.Stamp, error) {
	text, err := os.ReadFile(s.path(stampFile))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return 0, err
	}
	number, _ := strconv.ParseUint(strings.TrimSpace(string(text)), 10, 64) // a missing or damaged file proves nothing
	if !shard.Stamp(number).Includes(m.Stamp) {
		return 0, errRolledBack
	}
	return shard.Stamp(number), nil
}

// requireStamp records a stamp that the member's data has had, unless a later one is known.
func (m *membership) requireStamp(stamp shard.Stamp) {
	if !m.Stamp.Includes(stamp) {
		m.Stamp = stamp
	}
}

// onStart records a call of Start. The membership has the stamp of that call already.
func (st *stamps) onStart() {
	st.isDue.Store(true)
	st.startedOnce.Do(func() { close(st.started) })
}

func (st *stamps) hasStarted() bool {
	select {
	case <-st.started:
		return true
	default:
		return false
	}
}

// awaitStart waits until Cairn has passed on the member's stamp, unless the node seems to be down.
func (st *stamps) awaitStart(ctx context.Context) {
	select {
	case <-st.started:
	case <-time.After(shard.StartPatience):
	case <-ctx.Done():
	}
}

// close waits for a stamp that is being written, and prevents further ones.
func (st *stamps) close() {
	st.writing.Lock()
	defer st.writing.Unlock()
	st.isClosed = true
}
