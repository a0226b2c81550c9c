package etcd

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/cairndb/cairn/agents/etcd/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// This file gives a member its log, and notices if that log is lost.

// The paths below the directory of a shard.
const (
	membershipFile = "member.json"
	memberDir      = "data/member"
	// newMarker exists while a member may create its log. etcd prepares its first log in wal.tmp, which it empties
	// first and then renames. So etcd itself deletes the marker before the member can vote, and a member that later
	// loses its data cannot start without it.
	newMarker = memberDir + "/wal.tmp/new"
	// stampFile is inside etcd's own directory, so that each backup of the log includes it.
	stampFile = memberDir + "/cairn-stamp"
)

// The reasons why a member is lost.
const (
	lostMissing    = "the member's log has disappeared"
	lostForeign    = "the data directory has the log of another member"
	lostRolledBack = "the member's data is older than what it has acknowledged"
	lostReplaced   = "the member was removed from etcd, and added again"
)

var (
	errNotAdded   = errors.New("the leader has not added this member")
	errRolledBack = errors.New(lostRolledBack)
)

// readMembership returns the member in the directory of a shard, or nil. Data without a known member, such as a
// restored snapshot, gets an Identity in no cluster. So Cairn sets it aside, unless a recovery chooses it.
func readMembership(dir string, id shard.ID) (*membership, error) {
	text, err := os.ReadFile(filepath.Join(dir, membershipFile))
	switch {
	case err == nil:
		var m membership
		return &m, json.Unmarshal(text, &m)
	case !errors.Is(err, os.ErrNotExist):
		return nil, err
	case datadir.HasFiles(filepath.Join(dir, memberDir)):
		return &membership{Identity: shard.Identity{Shard: id, Member: 1}, Lost: lostForeign}, nil
	}
	return nil, nil
}

// create stores a new member durably. It leaves the slow part of a recovery to prepare.
func (s *server) create() error {
	if err := s.address.checkPorts(); err != nil {
		return err
	}
	if s.membership.Mode == shard.Recover {
		if err := wal.Repair(s.path(memberDir)); err != nil {
			return err
		}
		if log, err := s.tail.Read(s.path(memberDir)); err != nil {
			return err
		} else if log.LastIndex > 0 {
			return s.store(func(*membership) {})
		}
		s.membership.Mode = shard.Bootstrap
	}
	if _, err := s.data.SetAside(s.data.KeptSuffix(), "it has no log of this member"); err != nil {
		return err
	}
	if err := disk.MkdirAll(s.path(newMarker)); err != nil {
		return err
	}
	return s.store(func(*membership) {})
}

// store changes the membership, and then replaces its file atomically and durably.
func (s *server) store(change func(*membership)) error {
	s.storing.Lock()
	defer s.storing.Unlock()
	s.update(func(*shard.RaftStatus) { change(&s.membership) })
	text, err := json.Marshal(s.currentMembership())
	if err := errors.Join(err, disk.MkdirAll(s.dir)); err != nil {
		return err
	}
	_, err = disk.WriteFile(s.path(membershipFile), string(text)+"\n")
	return err
}

// inspect reads the end of the log into the status, and returns why the member is lost, or "". A member whose log
// returns, for example because its volume is mounted late, is no longer lost.
func (s *server) inspect(isRunning bool) (lost string) {
	m := s.currentMembership()
	var repairErr error
	if !isRunning {
		repairErr = wal.Repair(s.path(memberDir))
	}
	log, err := s.tail.Read(s.path(memberDir))
	switch {
	case m.Lost != "":
		lost = m.Lost
	case repairErr != nil || err != nil || m.isRecovering(): // a log that cannot be read is not known to be lost
	case m.EtcdID != 0 && log.Member == 0:
		lost = lostMissing
	case m.EtcdID != 0 && log.Member != m.EtcdID:
		lost = lostForeign
	case m.EtcdID == 0 && log.Member != 0:
		if err := s.store(func(m *membership) { m.EtcdID = log.Member }); err != nil {
			s.log.Warn("cannot store the member", "error", err)
		}
	case m.EtcdID == 0 && !isRunning && !disk.Exists(s.path(newMarker)): // a running etcd may be creating the log
		lost = lostMissing
	}
	if _, err := s.readStamp(m); lost == "" && errors.Is(err, errRolledBack) {
		lost = lostRolledBack
	}
	s.update(func(st *shard.RaftStatus) {
		st.LastIndex, st.LastTerm = log.LastIndex, log.LastTerm
		st.Lost, s.lost = lost != "", lost
		st.RolledBack = lost == lostRolledBack
	})
	return lost
}

func (m membership) isRecovering() bool { return m.Mode == shard.Recover && m.EtcdID == 0 }

// prepare returns the flags with which etcd creates its log, or none if the log exists. An error explains why etcd must
// not start yet.
func (s *server) prepare(ctx context.Context) ([]string, error) {
	m := s.currentMembership()
	if _, err := s.readStamp(m); err != nil {
		return nil, err
	}
	self, _ := m.peerURL(shard.Peer{Member: m.Member, Endpoint: s.cfg.Listen}) // newServer has checked that endpoint
	switch {
	case m.EtcdID != 0 && m.Listen != s.cfg.Listen:
		return nil, s.takeAddress(ctx, m)
	case m.EtcdID != 0:
		return nil, nil
	case m.Mode == shard.Recover:
		return nil, s.recover(m, self)
	case m.Mode == shard.Bootstrap:
		var voters []etcdMember
		for _, p := range m.Voters {
			url, _ := m.peerURL(p) // Start has checked the endpoints
			voters = append(voters, etcdMember{PeerURLs: []string{url}})
		}
		return m.initialCluster("new", voters), nil
	}
	members := m.listingOfPeers(ctx)
	if members == nil {
		return nil, errNotAdded
	}
	if len(m.find(members, m.Member).ClientURLs) > 0 { // it has run, so its disk has returned to a time before that
		return nil, errors.Join(errRolledBack, s.markLost(lostRolledBack))
	}
	if created, err := s.createLogIfPeerIsFrozen(ctx, m, members); created || err != nil {
		return nil, err
	}
	return m.initialCluster("existing", members), nil
}

// initialCluster returns the flags for the first start of a member.
func (m membership) initialCluster(state string, members []etcdMember) []string {
	flags := []string{"--initial-cluster-state=" + state, fmt.Sprint("--initial-cluster-token=", m.Shard)}
	var all []string
	for _, e := range members {
		for _, url := range e.PeerURLs {
			all = append(all, m.name(m.idOf(e))+"="+url)
		}
		if m.idOf(e) == m.Member {
			flags = append(flags, "--initial-advertise-peer-urls="+strings.Join(e.PeerURLs, ","))
		}
	}
	return append(flags, "--initial-cluster="+strings.Join(all, ","))
}

// recover makes the member the founder of a new cluster. Once EtcdID is stored, that cannot happen a second time.
func (s *server) recover(m membership, peerURL string) error {
	id := m.founderID()
	founder := wal.Founder{Cluster: id, ID: id, Name: m.name(m.Member), PeerURLs: []string{peerURL}}
	if err := wal.Recover(s.path(memberDir), founder); err != nil {
		return fmt.Errorf("cannot recover from this copy: %w; see Restore in docs/how-to/etcd-agent.md", err)
	}
	s.log.Info("recovered the log for a new cluster")
	err := s.store(func(m *membership) { m.EtcdID = id })
	if err != nil {
		s.update(func(*shard.RaftStatus) { s.membership.EtcdID = 0 })
	}
	return err
}

// markLost keeps the member from ever running again.
func (s *server) markLost(reason string) error {
	s.log.Warn("the member is lost", "reason", reason)
	err := s.store(func(m *membership) { m.Lost = reason })
	s.inspect(false /* isRunning */)
	return err
}

// diagnose returns why the member is lost if the exit of its etcd shows that, and otherwise "". output is the end of
// what that etcd has printed.
func (s *server) diagnose(ctx context.Context, output []byte) string {
	// The leader remembers what the member has acknowledged, and the others remember that it has run.
	for _, symptom := range []string{"is out of range [lastIndex(", "has already been bootstrapped"} {
		if bytes.Contains(output, []byte(symptom)) {
			return lostRolledBack
		}
	}
	m := s.currentMembership()
	if listed := m.find(m.listingOfPeers(ctx), m.Member); listed != nil && m.EtcdID != 0 && listed.ID != m.EtcdID {
		return lostReplaced
	}
	return ""
}

// readOutput returns the end of a file, but nothing before an offset.
func readOutput(file string, offset int64) []byte {
	f, err := os.Open(file)
	if err != nil {
		return nil
	}
	defer f.Close()
	tail := make([]byte, maxPanicBytes)
	n, _ := f.ReadAt(tail, max(offset, fileSize(file)-maxPanicBytes)) // the tail may be shorter
	return tail[:n]
}

// fileSize returns 0 if the file does not exist.
func fileSize(path string) int64 {
	if info, err := os.Stat(path); err == nil {
		return info.Size()
	}
	return 0
}
