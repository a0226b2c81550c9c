package durable

import "github.com/cairndb/cairn/shard"

// Events of the data

// Initialized records that the result of initdb is in the place of the data directory.
type Initialized struct{ SystemID uint64 }

func (e Initialized) apply(s *State) bool {
	wasNew := s.isNew()
	s.install(Whole, e.SystemID)
	return wasNew
}

// DataVanished records that the data directory has disappeared, and that its server is stopped.
type DataVanished struct{}

func (DataVanished) apply(s *State) bool {
	hadData := s.HasData()
	s.WasWhole = s.Phase == Whole
	s.lose()
	return hadData
}

// DataReturned records that the directory which has disappeared is back.
type DataReturned struct{}

func (DataReturned) apply(s *State) bool {
	allowed := s.Phase == Lost && s.WasWhole
	s.Phase = Whole
	return allowed
}

// DataSuperseded records that the data directory has turned out to be from before a recovery. The caller disconnects
// the server.
type DataSuperseded struct{}

func (DataSuperseded) apply(s *State) bool {
	s.Superseded = true
	s.Attached = 0
	return !s.isNew() && !s.IsPrimary()
}

// SetAside records that the operator has given up the copy's data. Moved is false if there was no directory to move. In
// that case the directory may still appear, so the state keeps what it knows about the value of that data.
type SetAside struct{ Moved bool }

func (e SetAside) apply(s *State) bool {
	if s.Phase != Absent {
		s.lose()
	}
	s.WasWhole = false
	s.Superseded = s.Superseded && !e.Moved
	return true
}

// FloorLearned lets a lost copy answer in elections again. Floor is the position of a leader.
type FloorLearned struct{ Floor shard.Position }

func (e FloorLearned) apply(s *State) bool {
	wasLost := s.Phase == Lost
	s.Phase = Partial
	s.Floor = e.Floor
	return wasLost
}

// CatchUpBegan records that a detached copy at a position is about to get WAL from the archive. It cannot stay whole,
// because the position of a whole copy must be final once the copy is fenced.
type CatchUpBegan struct{ At shard.Position }

func (e CatchUpBegan) apply(s *State) bool {
	allowed := s.Phase == Whole && !s.isAttached() && !s.Superseded
	s.beginRepair(Recovering, e.At)
	return allowed
}

// RewindBegan records that pg_rewind is about to change the files of a stopped server at a position.
type RewindBegan struct{ At shard.Position }

func (e RewindBegan) apply(s *State) bool {
	allowed := s.HasData() && !s.Superseded
	s.beginRepair(Partial, e.At)
	s.Rewinds++
	return allowed
}

// RewindEnded records that pg_rewind has succeeded.
type RewindEnded struct{}

func (RewindEnded) apply(s *State) bool {
	allowed := s.Phase == Partial && s.Rewinds > 0
	s.Phase = Recovering
	return allowed
}

// CloneWritten records that a complete clone is about to replace the data of a stopped server. At is the position that
// a whole copy had after it was detached.
type CloneWritten struct {
	At     shard.Position
	Origin Origin
}

func (e CloneWritten) apply(s *State) bool {
	allowed := s.Phase == Empty || s.hasFloor() || s.Phase == Whole && !s.isAttached()
	s.beginRepair(Partial, e.At)
	s.Origin = e.Origin
	return allowed
}

// CloneInstalled records that the clone is in the place of the data directory.
type CloneInstalled struct{ SystemID uint64 }

func (e CloneInstalled) apply(s *State) bool {
	wasPartial := s.Phase == Partial
	s.install(Recovering, e.SystemID)
	return wasPartial
}

// RepairFailed records that the server does not run on the result of a rewind or a clone.
type RepairFailed struct{}

func (RepairFailed) apply(s *State) bool {
	wasRecovering := s.Phase == Recovering
	s.Phase = Partial
	return wasRecovering
}

// CaughtUp records that a copy streams the leader's timeline, and has reached its floor.
type CaughtUp struct{}

func (CaughtUp) apply(s *State) bool {
	allowed := s.Phase == Recovering && !s.Superseded
	s.Phase = Whole
	return allowed
}

// DropBegan records that the files of a stopped server are about to be deleted. The copy becomes partial, so that a
// crash leaves no copy that counts as whole. It needs no floor, because it is no longer a member.
type DropBegan struct{}

func (DropBegan) apply(s *State) bool {
	s.Phase = Partial
	return PrimaryStopped{}.apply(s)
}

// beginRepair enters a phase with a floor. A copy that is not whole has acknowledged nothing since it got its floor, so
// it keeps that floor, whatever its present position is.
func (s *State) beginRepair(p Phase, at shard.Position) {
	if s.Phase == Whole {
		s.Floor = at
	}
	s.Phase = p
}

// install forgets what was known about the former data directory.
func (s *State) install(p Phase, systemID uint64) {
	s.Phase = p
	s.SystemID = systemID
	s.Attached = 0
	s.Rewinds = 0
	s.Superseded = false
	s.Delayed = false
}

func (s *State) lose() {
	s.Phase = Lost
	s.Attached = 0
	s.Rewinds = 0
}
