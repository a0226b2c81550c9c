package durable

import (
	"errors"
	"fmt"
	"reflect"

	"github.com/cairndb/cairn/shard"
)

// Event is something that has happened to a copy, or that the agent is about to do with it. Only this package defines
// events.
type Event interface {
	// apply makes the changes that are particular to the event, and reports whether the event may occur in the state
	// that it was given. If not, Next discards the changes.
	apply(*State) (allowed bool)
}

// ErrNeedsStamp asks the caller of Next for the stamp in the data directory.
var ErrNeedsStamp = errors.New("the transition needs the stamp in the data directory")

// UnexpectedError says that an event may not occur in a state. It points to a bug in the agent.
type UnexpectedError struct {
	State  State
	Event  Event
	Broken error // the invariant that the event would break; nil if the event's own condition has refused it
}

func (e *UnexpectedError) Error() string {
	text := fmt.Sprintf("the event %s is unexpected in the state %q", Name(e.Event), e.State.Summary())
	if e.Broken != nil {
		text += fmt.Sprintf(" (%v)", e.Broken)
	}
	return text + ": report this as a bug, and run cairn shard rebuild if it persists"
}

// Name returns the name of an event's type.
func Name(e Event) string { return reflect.TypeOf(e).Name() }

// Next returns the state after an event. dataStamp is the stamp in the data directory, or nil if the caller has not
// read it. After an error, the result is the unchanged state.
//
// The rules that concern more than one event are here, so that no event can miss them.
func Next(s State, e Event, dataStamp *shard.Stamp) (State, error) {
	next := s
	if !e.apply(&next) || next.Epoch < s.Epoch || leavesWholeAsPrimary(s, next) {
		return s, &UnexpectedError{State: s, Event: e}
	}
	// A recovery supersedes whatever the copy has acknowledged, also if its files are missing or unusable right now.
	if next.Epoch.Recoveries() > s.Epoch.Recoveries() && !s.isNew() {
		next.Superseded = true
		next.FloorSuperseded = true
	}
	// A copy that stops being whole still answers in elections. Without its stamp, it would count as rolled back.
	if s.Phase == Whole && next.hasFloor() && !endsCopy(e) {
		if dataStamp == nil {
			return s, ErrNeedsStamp
		}
		next.Stamp = *dataStamp
	}
	next.clearObsolete()
	// A state that was invalid before, such as an edited file, must not keep the copy from being fenced or rebuilt.
	if err := next.Check(); err != nil && s.Check() == nil {
		return s, &UnexpectedError{State: s, Event: e, Broken: err}
	}
	return next, nil
}

// ReturnsStamp reports whether from.Stamp must be written to the data directory before the state to is stored. A
// directory that returns by itself keeps the stamp that it has, because it may be an older snapshot.
func ReturnsStamp(from, to State) bool { return from.Phase == Recovering && to.Phase == Whole }

// leavesWholeAsPrimary reports whether a transition gives up the data of a server that may still run as a primary.
func leavesWholeAsPrimary(from, to State) bool {
	return from.Phase == Whole && to.Phase != Whole && to.IsPrimary()
}

// endsCopy reports whether no election asks for the copy's present data after an event.
func endsCopy(e Event) bool {
	switch e.(type) {
	case DropBegan, SwitchBegan:
		return true
	}
	return false
}

// clearObsolete resets the fields that have no meaning in the present phase and role.
func (s *State) clearObsolete() {
	if !s.hasFloor() {
		s.Floor = shard.Position{}
		s.FloorSuperseded = false
	}
	if s.HasData() {
		s.WasWhole = false
	}
	if s.Phase == Whole {
		s.Stamp = 0
		s.Rewinds = 0
		s.Origin = FromLeader
	}
	if s.Role == Standby {
		s.Async = false
	}
}
