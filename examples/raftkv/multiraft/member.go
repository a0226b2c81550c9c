package multiraft

import (
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
)

// A member's name is a key in the file of its log, so that neither can be lost without the other.
const logFile, nameKey = "raft.db", "name"

// Name identifies a member. Only the members of one Cluster talk to each other.
type Name struct {
	Shard           uint32
	Cluster, Member uint64
}

// FSM is the data of one shard.
type FSM interface {
	raft.FSM
	// Bytes returns the size of the data. It may be called concurrently with the other methods.
	Bytes() int64
}

// Member is a member of one Raft group.
type Member struct {
	*raft.Raft
	Name      Name
	FSM       FSM
	Transport *Transport
	log       *raftboltdb.BoltStore
	stamps    stamps
}

// watchedLog tells a member's transport how long a write has been running.
type watchedLog struct {
	raft.LogStore
	transport *Transport
}

func (l watchedLog) StoreLogs(entries []*raft.Log) error {
	l.transport.writingSince.Store(new(time.Now()))
	defer l.transport.writingSince.Store(nil)
	return l.LogStore.StoreLogs(entries)
}

// Create stores a new member, and runs it. Without voters, the member waits for a leader. Otherwise it founds a cluster
// with them. If the host has a member of the shard already, the new member replaces it, and keeps its log.
func (h *Host) Create(name Name, voters []raft.Server) error {
	old := h.Member(name.Shard)
	err := old.Stop()
	keepsLog := old != nil && old.LastIndex() > 0
	if err == nil && !keepsLog {
		err = h.Delete(name.Shard) // a crash may have left files behind
	}
	if err == nil {
		err = h.store(name, raft.Configuration{Servers: voters}, keepsLog)
	}
	if err != nil {
		return err
	}
	return h.Run(name.Shard)
}

// store writes a member's files. The name comes last, so a crash leaves either a whole member or none.
func (h *Host) store(name Name, first raft.Configuration, keepsLog bool) error {
	log, snapshots, err := h.openFiles(name.Shard)
	if err != nil {
		return err
	}
	defer log.Close()
	_, offline := raft.NewInmemTransport("")
	if keepsLog {
		err = raft.RecoverCluster(h.configOf(name), h.newFSM(), log, log, snapshots, offline, first)
	} else if len(first.Servers) > 0 {
		err = raft.BootstrapCluster(h.configOf(name), log, log, snapshots, offline, first)
	}
	if err = errors.Join(err, syncDirs(h.Dir(name.Shard), h.dir, filepath.Dir(h.dir))); err != nil {
		return err
	}
	encoded, _ := json.Marshal(name) // integers cannot fail
	return log.Set([]byte(nameKey), encoded)
}

// Run runs the stored member of a shard, which must not be running. It does nothing if no member is stored.
func (h *Host) Run(shard uint32) error {
	log, snapshots, err := h.openFiles(shard)
	if err != nil {
		return err
	}
	m := &Member{FSM: h.newFSM(), log: log}
	encoded, err := log.Get([]byte(nameKey))
	if errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return log.Close()
	}
	if err = errors.Join(err, json.Unmarshal(encoded, &m.Name)); err != nil {
		return errors.Join(err, log.Close())
	}
	m.Transport = newTransport(m.Name, h.config.Logger)
	if err := m.loadStamp(); err != nil {
		return errors.Join(err, m.Transport.Close(), log.Close())
	}
	m.Raft, err = raft.NewRaft(h.configOf(m.Name), m.FSM, watchedLog{log, m.Transport}, log, snapshots, m.Transport)
	if err != nil {
		return errors.Join(err, m.Transport.Close(), log.Close())
	}
	m.RegisterObserver(raft.NewObserver(nil, false, m.Transport.onObservation))
	if m.IsRolledBack() {
		err = m.Stop()
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.members[shard] = m
	return err
}

// Stop stops a member, and closes its files. It does nothing if m is nil or has stopped.
func (m *Member) Stop() error {
	if m == nil {
		return nil
	}
	defer m.Transport.CloseStreams()
	return errors.Join(m.Shutdown().Error(), m.log.Close())
}

func (h *Host) openFiles(shard uint32) (*raftboltdb.BoltStore, raft.SnapshotStore, error) {
	snapshots, err := raft.NewFileSnapshotStoreWithLogger(h.Dir(shard), 1 /* retain */, h.config.Logger)
	if err != nil {
		return nil, nil, err
	}
	log, err := raftboltdb.NewBoltStore(filepath.Join(h.Dir(shard), logFile))
	return log, snapshots, err
}

func (h *Host) configOf(name Name) *raft.Config {
	config := h.config
	config.LocalID = raft.ServerID(fmt.Sprint(name.Member))
	return &config
}
