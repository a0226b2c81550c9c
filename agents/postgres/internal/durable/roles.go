package durable

import "github.com/cairndb/cairn/shard"

// Events of epochs and roles

// EpochAccepted records that the copy neither leads nor streams at an earlier epoch any more.
type EpochAccepted struct{ Epoch shard.Epoch }

func (e EpochAccepted) apply(s *State) bool {
	s.Epoch = e.Epoch
	return !s.IsPrimary()
}

// FollowBegan records that Cairn has named a leader for the accepted epoch. The fields are those of shard.Copy.
type FollowBegan struct {
	Lost     bool
	Stamp    shard.Stamp
	Upstream string
}

func (e FollowBegan) apply(s *State) bool {
	switch {
	case e.Lost && (s.Phase == Absent || s.Phase == Lost):
		s.Phase = Lost
		s.Stamp = e.Stamp
	case s.Phase == Absent:
		s.Phase = Empty
	}
	if s.FloorSuperseded { // the copy has acknowledged nothing since the recovery
		s.Floor = shard.Position{}
		s.FloorSuperseded = false
	}
	if e.Upstream != "" { // the foreign primary has all commits, whichever copy a recovery has chosen
		s.Upstream = e.Upstream
		s.Superseded = false
	}
	return !s.IsPrimary()
}

// Attached lets a standby stream from the leader of an epoch.
type Attached struct{ Epoch shard.Epoch }

func (e Attached) apply(s *State) bool {
	s.Attached = e.Epoch
	return s.HasData() && e.Epoch == s.Epoch && !s.IsPrimary() && !s.Superseded
}

// Detached withdraws that permission, so that the copy acknowledges no more commits.
type Detached struct{}

func (Detached) apply(s *State) bool {
	s.Attached = 0
	return !s.IsPrimary()
}

// Streamed records that a whole copy streams the leader's timeline, so it has no commit that the leader lacks. Upstream
// is set if that leader is a foreign primary.
type Streamed struct{ Upstream string }

func (e Streamed) apply(s *State) bool {
	allowed := s.Phase == Whole && !s.IsPrimary() && !s.Superseded
	s.Role = Standby
	s.Upstream = e.Upstream
	return allowed
}

// DelaySet records that the replay of a stopped standby is delayed from now on, or is no longer delayed.
type DelaySet struct{ Delayed bool }

func (e DelaySet) apply(s *State) bool {
	s.Delayed = e.Delayed
	s.Attached = 0
	return !s.IsPrimary() && (s.Phase == Whole || !e.Delayed)
}

// Promoted records that the server is about to lead at an epoch, or that its rule for commits is about to change.
type Promoted struct {
	Epoch shard.Epoch
	Async bool
}

func (e Promoted) apply(s *State) bool {
	s.Role = Primary
	s.Async = e.Async
	s.Attached = e.Epoch
	s.Superseded = false // its commits are now the shard's
	s.Upstream = ""
	return s.Phase == Whole && e.Epoch == s.Epoch && !s.Delayed
}

// PrimaryStopped records that no process of the server runs as a primary.
type PrimaryStopped struct{}

func (PrimaryStopped) apply(s *State) bool {
	if s.IsPrimary() {
		s.Role = FormerPrimary
	}
	return true
}

// HandedOver records that the successor has replayed the last record of this primary.
type HandedOver struct{}

func (HandedOver) apply(s *State) bool {
	s.Role = Standby
	return s.Phase == Whole
}

// Adoption describes a running server that the agent takes over at an epoch.
type Adoption struct {
	Epoch    shard.Epoch
	SystemID uint64
	Files    ServerFiles
}

func (a Adoption) record(s *State) {
	s.SystemID = a.SystemID
	s.Adopted = a.Epoch
	s.ServerFiles = a.Files
}

// PrimaryAdopted makes a running primary the shard's first leader.
type PrimaryAdopted struct {
	Adoption Adoption
	Async    bool
}

func (e PrimaryAdopted) apply(s *State) bool {
	wasNew := s.isNew()
	e.Adoption.record(s)
	s.Phase = Whole
	return wasNew && Promoted{Epoch: e.Adoption.Epoch, Async: e.Async}.apply(s)
}

// StandbyAdopted takes over a running standby. Floor is the leader's position.
type StandbyAdopted struct {
	Adoption Adoption
	Floor    shard.Position
}

func (e StandbyAdopted) apply(s *State) bool {
	allowed := (s.Phase == Empty || s.Phase == Lost) && e.Adoption.Epoch == s.Epoch
	e.Adoption.record(s)
	s.Phase = Recovering
	s.Floor = e.Floor
	if !s.Superseded {
		s.Attached = e.Adoption.Epoch
	}
	return allowed
}

// PauseSet records that the operator has paused or resumed the shard.
type PauseSet struct{ Paused bool }

func (e PauseSet) apply(s *State) bool {
	s.Paused = e.Paused
	return true
}

// Released hands the server back to the operator.
type Released struct{}

func (Released) apply(s *State) bool {
	s.Released = true
	return true
}
