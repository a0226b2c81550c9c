// Package durable has the state that the agent stores for a copy.
package durable

import (
	"slices"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// Phase describes the data of a copy. Only a whole copy acknowledges commits.
//
//	first copy     absent → whole
//	new copy       absent → empty → partial → recovering → whole
//	rewind, clone  whole → partial → recovering → whole
//	lost data      whole → lost → partial → recovering → whole
type Phase string

// The phases of a copy.
const (
	Absent     Phase = ""           // Cairn has not asked for a copy
	Empty      Phase = "empty"      // a new copy, which has acknowledged nothing
	Lost       Phase = "lost"       // its data has disappeared, and it does not know what it acknowledged
	Partial    Phase = "partial"    // its files are unusable; it acknowledged nothing beyond State.Floor
	Recovering Phase = "recovering" // its server runs, but may still lack commits that the copy has acknowledged
	Whole      Phase = "whole"      // it has every commit that it has acknowledged
)

// State is what the agent remembers about a copy across restarts. It is stored outside the data directory, which clones
// and rewinds overwrite.
type State struct {
	Phase Phase
	Epoch shard.Epoch // lower epochs are refused
	// Attached is the epoch at which the copy became the primary, or was allowed to stream from the primary (see
	// standby/next.go).
	Attached shard.Epoch
	// GroupNameAt is the latest epoch whose leader is known to list this copy's conf.GroupVoterName.
	GroupNameAt shard.Epoch `json:",omitempty"`
	// Floor is an upper bound of what the copy has acknowledged. Fence reports it while the copy is partial or
	// recovering. After a rewind, it may be on the discarded timeline.
	Floor    shard.Position
	Stamp    shard.Stamp `json:",omitempty"` // while the copy is not whole; see stamp.go
	SystemID uint64      // of the data directory
	// WasWhole is set if a lost copy was whole before. Such a copy is whole again if its directory returns, for example
	// with a volume that is mounted late.
	WasWhole bool
	Rewinds  int // the number of rewinds since the copy was last cloned or whole

	FromBackup   bool   `json:",omitempty"` // the copy was cloned from a backup, and has not been whole since
	FromStandby  bool   `json:",omitempty"` // the same for a clone of another standby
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
	Staged  Staging `json:",omitzero"`
	KeepAs  string  `json:",omitempty"` // during a switch of the lineage: the suffix for the former data
	// Restored is set from a restore until the role of the agents has their present password. The backup may have an
	// older one.
	Restored bool `json:",omitempty"`

	Tablespaces string `json:",omitempty"` // the copy's directories outside the data directory; see OwnedDirs

	Sized string `json:",omitempty"` // the defaults with which the server has started, in JSON; see resize

	Primary    bool // the server may be running as a primary
	Unverified bool // it was a primary, and may have commits that no other copy has
	Async      bool // such commits may have been acknowledged
	// Its replay is delayed, and pg_receivewal receives its WAL; see package standby.
	Delayed  bool `json:",omitempty"`
	Paused   bool
	Released bool // handed back to the operator

	// Only for a server that was adopted.
	Adopted             shard.Epoch // the epoch of the adoption, during which new settings cause no restart
	ConfigFile, HBAFile string
	Addresses, Sockets  string // listen_addresses and unix_socket_directories, if a start by the agent would lose them
}

// Staging is the durable state of the staged data.
type Staging struct {
	Replacement uint64 // which has built the data; 0 for a test restore
	Complete    bool   `json:",omitempty"` // the data may become a whole copy
	Linked      bool   `json:",omitempty"` // the data shares files with the present data; see replace/upgrade.go
	Discarded   bool   `json:",omitempty"` // the data will be deleted

	Restore RestorePlan `json:",omitzero"` // set when the files of the backup are complete
}

// RestorePlan is what the source of a restore decides for all copies.
type RestorePlan struct {
	Backup   string
	Bytes    int64       // the size of the backup's data, or 0 if it is unknown
	Timeline shard.Epoch // the replay follows the history of this timeline
	InPlace  bool        // the shard's present data archives to the same repository
	// Lossless is set for --latest if the shard has a primary. The result must then have all acknowledged commits.
	Lossless bool

	NewestTimeline shard.Epoch // in the archive, used or not
	NewestSegment  string      // see backup.Info; empty if it is on another branch

	// Invariant: MinEnd <= End.Offset <= MaxEnd, where 0 is no bound. The primary has archived its WAL up to MinEnd.
	// After MaxEnd, the archive may have WAL that is not part of the shard's history.
	MinEnd, MaxEnd uint64

	End shard.Position // of the restored WAL; zero until the replay has reached the target
}

// HasData reports whether the agent runs a server on the copy's files.
func (s State) HasData() bool { return s.Phase == Recovering || s.Phase == Whole }

// ContinuesAfter reports whether the archive is known to have later WAL than a segment, on the plan's branch.
func (p RestorePlan) ContinuesAfter(segment string) bool { return segment < p.NewestSegment }

// OwnedDirs splits State.Tablespaces. The separator is NUL, the only byte that a path cannot contain.
func (s State) OwnedDirs() []string {
	return strings.FieldsFunc(s.Tablespaces, func(r rune) bool { return r == 0 })
}

// SetOwnedDirs is the inverse of OwnedDirs.
func (s *State) SetOwnedDirs(dirs []string) {
	slices.Sort(dirs)
	s.Tablespaces = strings.Join(slices.Compact(dirs), "\x00")
}

// BeginRewind records that the files of a copy at a position are about to become unusable. A copy that is not whole has
// acknowledged nothing since it got its floor, and keeps that floor.
func (s *State) BeginRewind(at shard.Position) {
	if s.Phase == Whole {
		s.Floor = at
	}
	s.Phase = Partial
	s.Rewinds++
}
