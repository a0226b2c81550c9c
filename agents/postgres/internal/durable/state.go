// Package durable has the state that the agent stores for a copy, and the only function that changes it: Next. It does
// no I/O. docs/design/postgres.md has a diagram, and the reasons for the rules.
//
// The caller of Next has three duties, which local.Instance.Record fulfils:
//
//  1. If Next returns ErrNeedsStamp, read the stamp in the data directory, and call Next again with it.
//  2. If ReturnsStamp reports true, write the former State.Stamp to the data directory.
//  3. Store the new state before any server or file is changed because of it.
package durable

import (
	"errors"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// Phase describes the data of a copy. Only a whole copy acknowledges commits.
//
//	first copy      absent → whole
//	new copy        absent → empty → partial → recovering → whole
//	rewind, clone   whole → partial → recovering → whole
//	archive         whole → recovering → whole
//	lost data       whole → lost → partial → recovering → whole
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

// Role records whether the server may write WAL, or has written WAL that no other copy is known to have.
type Role string

// The roles of a copy.
const (
	Standby       Role = ""
	Primary       Role = "primary"        // the server may be running as a primary
	FormerPrimary Role = "former-primary" // it was one, and has not streamed from a later leader as a whole copy
)

// Origin says where a clone has got its files.
type Origin string

// The origins of a clone.
const (
	FromLeader  Origin = ""
	FromBackup  Origin = "from-backup"
	FromStandby Origin = "from-standby"
)

// State is what the agent remembers about a copy across restarts. It is stored outside the data directory, which clones
// and rewinds overwrite. Check verifies the invariants of its fields.
type State struct {
	Phase Phase
	// Invariant: Role == Primary implies Phase == Whole, and !Delayed.
	Role Role `json:"-"`
	// Async is set if the copy may have acknowledged commits alone, as the primary of an asynchronous group.
	//
	// Invariant: Async implies Role != Standby.
	Async bool

	// Epoch is the latest epoch that the copy has accepted. It never falls.
	Epoch shard.Epoch
	// Attached is the epoch at which the copy became the primary, or was allowed to stream from the primary (see
	// standby/next.go). It is 0 after the permission was withdrawn.
	//
	// Invariant: Attached <= Epoch.
	Attached shard.Epoch

	// Floor is an upper bound of what the copy has acknowledged, which Fence reports. After a rewind, it may be on the
	// discarded timeline.
	//
	// Invariant: Floor is zero unless the phase is Partial or Recovering.
	Floor shard.Position
	// FloorSuperseded is set if the shard was recovered after the copy got its floor. The floor still counts in the
	// choice of the next leader. That leader may lack it and reuse its timeline, so FollowBegan resets the floor.
	//
	// Invariant: FloorSuperseded implies that the phase is Partial or Recovering.
	FloorSuperseded bool `json:"-"`
	// Stamp is the stamp of a copy that is not whole. A whole copy has it in its data directory: see local/stamp.go.
	//
	// Invariant: Phase == Whole implies Stamp == 0.
	Stamp shard.Stamp `json:",omitempty"`

	SystemID uint64 // of the data directory
	// WasWhole is set if the copy was whole when its directory disappeared, and nothing has replaced that directory. A
	// lost copy is then whole again if the directory returns, for example with a volume that is mounted late.
	//
	// Invariant: WasWhole implies !HasData().
	WasWhole bool
	// Superseded is set if the shard was recovered without a quorum, and this data has not led since. It may have
	// acknowledged commits that the leader lacks, even on a timeline with the same number. So it is never rewound or
	// deleted: the copy is cloned, and this data is kept beside the clone.
	//
	// Invariant: Superseded implies that the copy is not attached at Epoch.
	Superseded bool `json:",omitempty"`

	// Rewinds is the number of rewinds since the copy was last cloned. Origin is that of the last clone.
	//
	// Invariant: Phase == Whole implies Rewinds == 0, and Origin == FromLeader.
	Rewinds int
	Origin  Origin `json:"-"`

	// Upstream is the foreign primary that the copy has followed, until the copy leads or streams from a leader.
	Upstream string `json:",omitempty"`
	// Delayed is set if the replay is delayed, and pg_receivewal receives the WAL: see package standby.
	Delayed  bool `json:",omitempty"`
	Paused   bool
	Released bool // handed back to the operator

	Lineage uint64  `json:",omitempty"` // shard.Lineage.ID of the data
	Staged  Staging `json:",omitzero"`
	KeepAs  string  `json:",omitempty"` // during a switch of the lineage: the suffix for the former data

	// Adopted is the epoch at which the server was adopted, during which new settings cause no restart. It is 0 if the
	// agent has created the server.
	//
	// Invariant: Adopted <= Epoch.
	Adopted shard.Epoch
	ServerFiles

	// The remaining fields are notes, on which no transition depends: see notes.go.

	KeepWALBytes uint64 `json:",omitempty"` // the wal_keep_size that covers the unarchived WAL
	// ArchivedTimeline is the highest timeline that the agent has found in the archive. The next leader gets a higher
	// one, because another server may have written it.
	ArchivedTimeline shard.Epoch `json:",omitempty"`
	// Restored is set from a restore until the role of the agents has their present password. The backup may have an
	// older one.
	Restored    bool   `json:",omitempty"`
	Tablespaces string `json:",omitempty"` // the copy's directories outside the data directory; see OwnedDirs
	Sized       string `json:",omitempty"` // the defaults with which the server has started, in JSON
}

// ServerFiles says where an adopted server has its configuration and its sockets.
type ServerFiles struct {
	ConfigFile, HBAFile string
	Addresses, Sockets  string // listen_addresses and unix_socket_directories, if a start by the agent would lose them
}

// HasData reports whether the agent runs a server on the copy's files.
func (s State) HasData() bool { return s.Phase == Recovering || s.Phase == Whole }

// IsPrimary reports whether the server may be running as a primary.
func (s State) IsPrimary() bool { return s.Role == Primary }

// IsUnverified reports whether the copy is or was a primary, and may have commits that no other copy has.
func (s State) IsUnverified() bool { return s.Role != Standby }

// MayHaveOnlyCopy reports whether the data may have acknowledged commits that the shard's leader lacks.
func (s State) MayHaveOnlyCopy() bool { return s.Superseded || s.Role == FormerPrimary && s.Async }

// Check returns an error if the state breaks an invariant.
func (s State) Check() error {
	switch {
	case s.IsPrimary() && (s.Phase != Whole || s.Delayed):
		return errors.New("a primary is delayed, or is not whole")
	case s.Async && s.Role == Standby:
		return errors.New("a standby has acknowledged commits alone")
	case max(s.Attached, s.Adopted) > s.Epoch:
		return errors.New("the copy has used an epoch that it has not accepted")
	case !s.hasFloor() && (s.Floor != shard.Position{} || s.FloorSuperseded):
		return errors.New("the copy has a floor that it does not report")
	case s.Phase == Whole && (s.Stamp != 0 || s.Rewinds != 0 || s.Origin != FromLeader):
		return errors.New("a whole copy has the remains of a repair")
	case s.WasWhole && s.HasData():
		return errors.New("a copy with data waits for its data")
	case s.Superseded && s.isAttached():
		return errors.New("superseded data may stream")
	}
	return nil
}

// Summary names the phase, and the other conditions on which transitions depend, such as "whole primary attached".
func (s State) Summary() string {
	words := []string{string(s.Phase)}
	if s.Phase == Absent {
		words[0] = "absent"
	}
	for _, c := range []struct {
		holds bool
		word  string
	}{
		{s.Role != Standby, string(s.Role)},
		{s.Async, "async"},
		{s.isAttached(), "attached"},
		{s.WasWhole, "was-whole"},
		{s.Superseded, "superseded"},
		{s.FloorSuperseded, "floor-superseded"},
		{s.Rewinds > 0, "rewound"},
		{s.Origin != FromLeader, string(s.Origin)},
		{s.Upstream != "", "upstream"},
		{s.Delayed, "delayed"},
		{s.Paused, "paused"},
		{s.Released, "released"},
		{s.Staged.Complete, "staged"},
		{s.KeepAs != "", "switching"},
	} {
		if c.holds {
			words = append(words, c.word)
		}
	}
	return strings.Join(words, " ")
}

// isNew reports whether the copy has neither data nor acknowledged commits.
func (s State) isNew() bool { return s.Phase == Absent || s.Phase == Empty }

// hasFloor reports whether the copy answers in an election with Floor and Stamp.
func (s State) hasFloor() bool { return s.Phase == Partial || s.Phase == Recovering }

// isAttached reports whether the copy may lead or stream at its present epoch.
func (s State) isAttached() bool { return s.Attached != 0 && s.Attached == s.Epoch }
