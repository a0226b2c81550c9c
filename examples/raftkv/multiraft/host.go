// Package multiraft runs many groups of hashicorp/raft in one process, behind one port. The library itself runs one
// group. This package depends neither on Cairn nor on the kind of data.
package multiraft

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"sync"

	"github.com/hashicorp/raft"
)

// Host has at most one member of each shard. It is safe for concurrent use, but the calls that create or remove a
// member must not overlap for one shard, nor with Close.
type Host struct {
	dir    string
	config raft.Config
	newFSM func() FSM

	mu      sync.Mutex
	members map[uint32]*Member
}

// Open runs all members that are stored in dir. It fails if one of them is damaged. Each member gets a copy of config.
func Open(dir string, config raft.Config, newFSM func() FSM) (*Host, error) {
	h := &Host{dir: dir, config: config, newFSM: newFSM, members: map[uint32]*Member{}}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		var shard uint32
		if _, err := fmt.Sscanf(e.Name(), "shard-%d", &shard); err != nil || e.Name() != filepath.Base(h.Dir(shard)) {
			continue
		}
		if err := h.Run(shard); err != nil {
			return nil, errors.Join(fmt.Errorf("open %s: %w", h.Dir(shard), err), h.Close())
		}
	}
	return h, nil
}

// Dir returns the directory of a shard's member.
func (h *Host) Dir(shard uint32) string { return filepath.Join(h.dir, fmt.Sprint("shard-", shard)) }

// Member returns the member of a shard, or nil.
func (h *Host) Member(shard uint32) *Member {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.members[shard]
}

// Members returns the member of each shard.
func (h *Host) Members() map[uint32]*Member {
	h.mu.Lock()
	defer h.mu.Unlock()
	return maps.Clone(h.members)
}

// Delete stops the member of a shard, and deletes its files.
func (h *Host) Delete(shard uint32) error {
	if err := h.Member(shard).Stop(); err != nil {
		return err
	}
	// The log goes first, so that a crash cannot leave a member that lacks its snapshots.
	if err := os.RemoveAll(filepath.Join(h.Dir(shard), logFile)); err != nil {
		return err
	}
	h.mu.Lock()
	delete(h.members, shard)
	h.mu.Unlock()
	return errors.Join(os.RemoveAll(h.Dir(shard)), syncDirs(h.dir))
}

// Close stops all members.
func (h *Host) Close() (err error) {
	for _, m := range h.Members() {
		err = errors.Join(err, m.Stop())
	}
	return err
}

func syncDirs(dirs ...string) error {
	for _, dir := range dirs {
		f, err := os.Open(dir)
		if err != nil {
			return err
		}
		if err := errors.Join(f.Sync(), f.Close()); err != nil {
			return err
		}
	}
	return nil
}
