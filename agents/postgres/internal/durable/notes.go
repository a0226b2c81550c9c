package durable

import (
	"slices"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// Notes
//
// These events record facts on which no transition depends. Background checks send most of them, and may be overtaken
// by a drop or a switch. So they are allowed in every state, and change nothing if they concern former data.

// ServerSized records the defaults of "sizing: auto" for a server that is about to start, in JSON.
type ServerSized struct{ Defaults string }

func (e ServerSized) apply(s *State) bool {
	s.Sized = e.Defaults
	return true
}

// WALRetained records how much WAL the server must keep for the archive.
type WALRetained struct{ Bytes uint64 }

func (e WALRetained) apply(s *State) bool {
	if s.HasData() || e.Bytes == 0 {
		s.KeepWALBytes = e.Bytes
	}
	return true
}

// ArchiveInspected records the highest timeline in the archive of a lineage.
type ArchiveInspected struct {
	Lineage  uint64
	Timeline shard.Epoch
}

func (e ArchiveInspected) apply(s *State) bool {
	if s.HasData() && s.Lineage == e.Lineage {
		s.ArchivedTimeline = e.Timeline
	}
	return true
}

// PasswordVerified records that the role of the agents has their present password in the data of a lineage.
type PasswordVerified struct{ Lineage uint64 }

func (e PasswordVerified) apply(s *State) bool {
	if s.Lineage == e.Lineage {
		s.Restored = false
	}
	return true
}

// DirClaimed records that a directory outside the data directory belongs to the copy.
type DirClaimed struct{ Dir string }

func (e DirClaimed) apply(s *State) bool {
	s.setOwnedDirs(append(s.OwnedDirs(), e.Dir))
	return true
}

// DirsDisowned records that such directories were deleted, moved, or left to another server.
type DirsDisowned struct{ Dirs []string }

func (e DirsDisowned) apply(s *State) bool {
	s.setOwnedDirs(slices.DeleteFunc(s.OwnedDirs(), func(dir string) bool { return slices.Contains(e.Dirs, dir) }))
	return true
}

// DirsListed replaces all such directories of a whole copy, unless they have changed since the state Before.
type DirsListed struct {
	Before State
	Dirs   []string
}

func (e DirsListed) apply(s *State) bool {
	if s.Phase == Whole && s.Tablespaces == e.Before.Tablespaces {
		s.setOwnedDirs(e.Dirs)
	}
	return true
}

// OwnedDirs splits State.Tablespaces. The separator is NUL, the only byte that a path cannot contain.
func (s State) OwnedDirs() []string {
	return strings.FieldsFunc(s.Tablespaces, func(r rune) bool { return r == 0 })
}

func (s *State) setOwnedDirs(dirs []string) {
	s.Tablespaces = strings.Join(slices.Compact(slices.Sorted(slices.Values(dirs))), "\x00")
}
