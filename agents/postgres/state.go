package postgres

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/google/renameio/v2"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
)

// phase describes the data of a copy. Only a whole copy acknowledges commits.
//
//	first copy     absent → whole
//	new copy       absent → empty → partial → recovering → whole
//	rewind, clone  whole → partial → recovering → whole
//	lost data      whole → lost → partial → recovering → whole
type phase string

const (
	absent     phase = ""           // Cairn has not asked for a copy
	empty      phase = "empty"      // a new copy, which has acknowledged nothing
	lost       phase = "lost"       // its data has disappeared, and it does not know what it acknowledged
	partial    phase = "partial"    // its files are unusable; it acknowledged nothing beyond state.Floor
	recovering phase = "recovering" // its server runs, but may still lack commits that the copy has acknowledged
	whole      phase = "whole"      // it has every commit that it has acknowledged
)

// state is what the agent remembers about a copy across restarts. It is stored outside the data directory, which clones
// and rewinds overwrite.
type state struct {
	Phase phase
	Epoch shard.Epoch // lower epochs are refused
	// Attached is the epoch at which the copy became the primary, or was allowed to stream from the primary (see
	// standby.attach).
	Attached shard.Epoch
	// Floor is an upper bound of what the copy has acknowledged. Fence reports it while the copy is partial or
	// recovering. After a rewind, it may be on the discarded timeline.
	Floor    shard.Position
	SystemID uint64 // of the data directory
	// WasWhole is set if a lost copy was whole before. Such a copy is whole again if its directory returns, for example
	// with a volume that is mounted late.
	WasWhole bool
	Rewinds  int // the number of rewinds since the copy was last cloned or whole

	FromBackup   bool   `json:",omitempty"` // the copy was cloned from a backup, and has not been whole since
	KeepWALBytes uint64 `json:",omitempty"` // the wal_keep_size that covers the unarchived WAL
	// ArchivedTimeline is the highest timeline that the agent has found in the archive. The next leader gets a higher
	// one, because another server may have written it.
	ArchivedTimeline shard.Epoch `json:",omitempty"`

	// Superseded is set if the shard was recovered without a quorum, and this data has not led since. It may have
	// acknowledged commits that the leader lacks, even on a timeline with the same number. So it is never rewound or
	// deleted: the copy is cloned, and this data is kept beside the clone.
	Superseded bool `json:",omitempty"`
	// Upstream is the foreign primary that the copy has followed, until the copy leads or streams from a leader.
	Upstream string `json:",omitempty"`

	Lineage uint64  `json:",omitempty"` // shard.Lineage.ID of the data
	Staged  staging `json:",omitzero"`
	KeepAs  string  `json:",omitempty"` // during a switch of the lineage: the suffix for the former data
	// Restored is set from a restore until the role of the agents has their present password. The backup may have an
	// older one.
	Restored bool `json:",omitempty"`

	Tablespaces string `json:",omitempty"` // the copy's directories outside the data directory; see ownedDirs

	Primary    bool // the server may be running as a primary
	Unverified bool // it was a primary, and may have commits that no other copy has
	Async      bool // such commits may have been acknowledged
	Delayed    bool `json:",omitempty"` // its replay is delayed, and pg_receivewal receives its WAL; see delay.go
	Paused     bool
	Released   bool // handed back to the operator

	// Only for a server that was adopted.
	Adopted             shard.Epoch // the epoch of the adoption, during which new settings cause no restart
	ConfigFile, HBAFile string
	Addresses, Sockets  string // listen_addresses and unix_socket_directories, if a start by the agent would lose them
}

// hasData reports whether the agent runs a server on the copy's files.
func (s *state) hasData() bool { return s.Phase == recovering || s.Phase == whole }

// writeFile replaces a file atomically and durably, unless it has that content already.
func writeFile(path, content string) (changed bool, err error) {
	if old, err := os.ReadFile(path); err == nil && string(old) == content {
		return false, nil
	}
	dir := filepath.Dir(path)
	if err := renameio.WriteFile(path, []byte(content), 0o600, renameio.WithTempDir(dir)); err != nil {
		return false, err
	}
	return true, platform.SyncDir(dir)
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return !errors.Is(err, fs.ErrNotExist)
}

// isEmpty reports whether a directory is missing or has no entries.
func isEmpty(dir string) bool {
	entries, err := os.ReadDir(dir)
	return len(entries) == 0 && (err == nil || errors.Is(err, fs.ErrNotExist))
}
