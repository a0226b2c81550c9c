package durable

import (
	"cmp"

	"github.com/cairndb/cairn/shard"
)

// Restores and upgrades
//
// A replacement builds new data beside the present data, whatever the phase of the copy. Then a switch exchanges the
// two, in steps that can each be repeated after a crash: see replace/switch.go.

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

// ContinuesAfter reports whether the archive is known to have later WAL than a segment, on the plan's branch.
func (p RestorePlan) ContinuesAfter(segment string) bool { return segment < p.NewestSegment }

// StagingBegan records that a replacement is about to build data, after any earlier staged data was deleted.
type StagingBegan struct{ Replacement uint64 }

func (e StagingBegan) apply(s *State) bool {
	s.Staged = Staging{Replacement: e.Replacement}
	return true
}

// TestRestoreBegan records that a drill is about to restore a backup. That data is discarded from the start, so the
// next agent deletes it after a crash.
type TestRestoreBegan struct{}

func (TestRestoreBegan) apply(s *State) bool {
	s.Staged = Staging{Discarded: true}
	return true
}

// RestorePlanned records how far a restore has come.
type RestorePlanned struct{ Plan RestorePlan }

func (e RestorePlanned) apply(s *State) bool {
	s.Staged.Restore = e.Plan
	return true
}

// UpgradeBegan records that an upgrade is about to fill the staged data. Linked is the value for Staging.Linked.
type UpgradeBegan struct{ Linked bool }

func (e UpgradeBegan) apply(s *State) bool {
	s.Staged.Linked = e.Linked
	return true
}

// StagingCompleted records that the staged data may become a whole copy.
type StagingCompleted struct{}

func (StagingCompleted) apply(s *State) bool {
	s.Staged.Complete = true
	return s.Staged.Replacement != 0
}

// StagingDiscarded records that the staged data is about to be deleted.
type StagingDiscarded struct{}

func (StagingDiscarded) apply(s *State) bool {
	s.Staged = Staging{Replacement: s.Staged.Replacement, Discarded: true}
	return true
}

// StagingRemoved records that the staged data has been deleted.
type StagingRemoved struct{}

func (StagingRemoved) apply(s *State) bool {
	s.Staged = Staging{}
	return true
}

// SwitchBegan records that the present data of a stopped server is about to get the suffix KeepAs. The copy becomes
// partial, so that nothing starts the server again. It needs no floor, because its lineage has ended.
type SwitchBegan struct {
	Epoch  shard.Epoch
	KeepAs string
}

func (e SwitchBegan) apply(s *State) bool {
	s.Phase = Partial
	s.Epoch = e.Epoch
	s.KeepAs = e.KeepAs
	return e.KeepAs != "" && s.Role != Primary
}

// SwitchVacated records that the place of the data directory is free. KeepAs applies unless SwitchBegan has set one.
type SwitchVacated struct{ KeepAs string }

func (e SwitchVacated) apply(s *State) bool {
	allowed := s.isNew() || s.Phase == Partial && s.KeepAs != ""
	s.Phase = Absent
	s.KeepAs = cmp.Or(s.KeepAs, e.KeepAs)
	return allowed
}

// SwitchEnded starts the state of a new lineage. If Installed is set, the staged data is now in the place of the data
// directory, and has the given system identifier. Otherwise the copy is new.
type SwitchEnded struct {
	Epoch     shard.Epoch
	Lineage   uint64
	Installed bool
	SystemID  uint64
}

func (e SwitchEnded) apply(s *State) bool {
	former := *s
	*s = State{
		Epoch:       e.Epoch,
		Lineage:     e.Lineage,
		Staged:      former.Staged,
		Paused:      former.Paused,
		Released:    former.Released,
		Tablespaces: former.Tablespaces,
		Adopted:     former.Adopted,
		ServerFiles: former.ServerFiles,
	}
	if e.Installed {
		s.Phase = Whole
		s.SystemID = e.SystemID
		s.Staged = Staging{}
		s.Restored = former.Staged.Restore.Backup != ""
	}
	return former.isNew() && (!e.Installed || former.Staged.Complete)
}
