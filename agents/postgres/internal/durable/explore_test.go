package durable

import (
	"errors"
	"sync"

	"github.com/cairndb/cairn/shard"
)

// The reachable states
//
// The tests in this package examine every state that events can reach from the zero state. Numbers are abstracted: see
// canonical. Events that change only notes are left out, and TestNotesChangeNothingElse justifies that.

const (
	epoch    shard.Epoch = 1<<40 + 5 // of every canonical state that has accepted one
	recovery shard.Epoch = 1 << 40   // the difference between an epoch and its successor after a recovery

	storedStamp shard.Stamp = 7 // in every canonical state that has one
	dataStamp   shard.Stamp = 8 // in the data directory
	nodeStamp   shard.Stamp = 9 // in shard.Copy
)

var (
	storedFloor = shard.Position{Epoch: 1, Offset: 100} // in every canonical state that has one
	position    = shard.Position{Epoch: 2, Offset: 200} // in every event that has one
)

// events has each event with each kind of argument that makes a difference.
var events = []Event{
	EpochAccepted{epoch - 1}, EpochAccepted{epoch}, EpochAccepted{epoch + 1}, EpochAccepted{epoch + recovery},
	FollowBegan{}, FollowBegan{Lost: true, Stamp: nodeStamp}, FollowBegan{Upstream: "old:5432"},
	Attached{Epoch: epoch - 1}, Attached{Epoch: epoch}, Detached{},
	Streamed{}, Streamed{Upstream: "old:5432"}, DelaySet{true}, DelaySet{false},
	Promoted{Epoch: epoch - 1}, Promoted{Epoch: epoch}, Promoted{Epoch: epoch, Async: true},
	PrimaryStopped{}, HandedOver{},
	PrimaryAdopted{Adoption: Adoption{Epoch: epoch}}, PrimaryAdopted{Adoption: Adoption{Epoch: epoch}, Async: true},
	StandbyAdopted{Adoption{Epoch: epoch}, position},
	PauseSet{true}, PauseSet{false}, Released{},

	Initialized{}, DataVanished{}, DataReturned{}, DataSuperseded{}, SetAside{Moved: true}, SetAside{Moved: false},
	FloorLearned{position}, CatchUpBegan{position}, RewindBegan{position}, RewindEnded{},
	CloneWritten{position, FromLeader}, CloneWritten{position, FromBackup}, CloneWritten{position, FromStandby},
	CloneInstalled{}, RepairFailed{}, CaughtUp{}, DropBegan{},

	StagingBegan{1}, TestRestoreBegan{}, StagingCompleted{}, StagingDiscarded{}, StagingRemoved{},
	SwitchBegan{epoch, ".kept"}, SwitchBegan{epoch + 1, ".kept"}, SwitchVacated{".kept"},
	SwitchEnded{Epoch: epoch}, SwitchEnded{Epoch: epoch, Installed: true},
}

// notes are the other events.
var notes = []Event{
	ServerSized{"{}"}, WALRetained{1}, ArchiveInspected{Timeline: 3}, PasswordVerified{},
	DirClaimed{"/a"}, DirsDisowned{[]string{"/a"}}, DirsListed{Dirs: []string{"/b"}},
	RestorePlanned{RestorePlan{Backup: "b"}}, UpgradeBegan{Linked: true},
}

// transition is the result of an event in a canonical state.
type transition struct {
	from, to State
	event    Event
	err      error
}

// graph has the reachable states, and for each state the indexes of the states that lead to it.
type graph struct {
	states       []State
	predecessors [][]int32
}

var reachable = sync.OnceValue(func() graph {
	g := graph{states: []State{{}}, predecessors: [][]int32{nil}}
	index := map[State]int{{}: 0}
	for i := 0; i < len(g.states); i++ {
		for _, e := range events {
			t := step(g.states[i], e)
			if t.to == t.from {
				continue
			}
			to := canonical(t.to)
			j, known := index[to]
			if !known {
				j = len(g.states)
				index[to] = j
				g.states = append(g.states, to)
				g.predecessors = append(g.predecessors, nil)
			}
			g.predecessors[j] = append(g.predecessors[j], int32(i))
		}
	}
	return g
})

// allTransitions yields the result of every event in every reachable state.
func allTransitions(yield func(transition) bool) {
	for _, s := range reachable().states {
		for _, e := range events {
			if !yield(step(s, e)) {
				return
			}
		}
	}
}

// step calls Next as local.Instance.Record does.
func step(s State, e Event) transition {
	to, err := Next(s, e, nil /* dataStamp */)
	if errors.Is(err, ErrNeedsStamp) {
		to, err = Next(s, e, new(dataStamp))
	}
	return transition{from: s, to: to, event: e, err: err}
}

// canonical replaces the numbers in a state by constants, and keeps only the relations between them.
func canonical(s State) State {
	isAttached := s.isAttached()
	s.Attached = 0
	if s.Epoch != 0 {
		s.Epoch = epoch
	}
	if isAttached {
		s.Attached = s.Epoch
	}
	s.Adopted = 0
	s.Rewinds = min(s.Rewinds, 1)
	s.Staged.Discarded = false
	if s.hasFloor() { // the laws compare these values before and after an event, which a zero would make pointless
		s.Floor = storedFloor
	}
	if s.Phase != Whole {
		s.Stamp = storedStamp
	}
	return s
}
