package supervisor

import (
	"errors"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/shard"
)

// ledger is what the kit knows about the data of a copy. It is stored in state.json, so fields may only be added. Its
// methods decide what the copy answers in an election, and do no I/O.
//
// A change of Epoch, Led, Exists, Lost or Orderly is synced before it has any effect. The positions are stored about
// once a second. A stored position that is too low cannot hide a crash, because Orderly is then unset.
type ledger struct {
	// Epoch is the highest epoch that the copy has accepted. Invariant: it never falls, except to 0 in Drop.
	Epoch shard.Epoch `json:"epoch"`
	// Exists reports that Lead or Follow has created the copy. Invariant: without it, the copy has no position and none
	// of the marks below.
	Exists bool `json:"exists"`
	Paused bool `json:"paused,omitempty"`
	// Led is the epoch of the latest promotion, whether or not that has succeeded. Invariant: Led <= Epoch, and
	// Led falls only in Drop.
	Led shard.Epoch `json:"led,omitempty"`
	// Orderly is set while no server runs, if the last one has exited on request, or if there was none.
	Orderly bool `json:"orderly,omitempty"`

	// Reached is the position that the server had when it was last observed.
	Reached shard.Position `json:"reached"`
	// Bookmark is the Observation.Bookmark of Reached.
	Bookmark string `json:"bookmark,omitempty"`
	// Heard is the highest position that this copy or its leader is known to have had.
	// Invariant: Heard >= Reached.
	Heard shard.Position `json:"heard"`
	// Goal is the first position that a leader has reported to a lost copy, and so covers all that the copy has ever
	// acknowledged. Invariant: it is zero unless Lost is set.
	Goal shard.Position `json:"goal,omitzero"`
	// History is the epoch of the records of a foreign primary.
	History uint64 `json:"history,omitempty"`

	// These marks end when the copy has caught up with a leader, or leads.

	New        bool `json:"new,omitempty"`         // the copy has not received the shard's data yet
	Lost       bool `json:"lost,omitempty"`        // see shard.Copy.Lost
	RolledBack bool `json:"rolled_back,omitempty"` // see shard.AsyncHeld.RolledBack
	Unverified bool `json:"unverified,omitempty"`  // the copy may have writes that the next leader lacks
	OtherData  bool `json:"other_data,omitempty"`  // Reached may describe another directory than the present one

	// Ahead is set while the copy may have acknowledged records of the epoch Led that Reached does not show. It ends
	// when the copy has yielded, or has caught up with another leader. Invariant: Ahead implies Unverified.
	Ahead bool `json:"ahead,omitempty"`

	SetAside string `json:"set_aside,omitempty"` // see shard.Divergence.SetAside

	// Lineage is the ID of the shard.Lineage to which the copy has switched. It lasts until Drop.
	Lineage uint64 `json:"lineage,omitempty"`
	// Switching is the ID of the next lineage, from when the former data has been set aside until the switch is
	// complete. Any data in the directory then belongs to that lineage.
	Switching uint64 `json:"switching,omitempty"`
}

var errLost = errors.New("the copy was lost, and has not caught up with a leader yet")

// accept raises the accepted epoch. After a recovery, the data may have writes that every later leader lacks.
func (l *ledger) accept(e shard.Epoch) {
	if e.Recoveries() > l.Epoch.Recoveries() && l.hasRecords() {
		l.Unverified = true
	}
	l.Epoch = max(l.Epoch, e)
}

// follow records a call of Follow, which creates the copy if there is none.
func (l *ledger) follow(c shard.Copy, volatile bool) {
	l.create()
	l.accept(c.Epoch)
	l.Unverified = l.Unverified || l.hasRecords() && l.Reached.Epoch < c.Epoch
	if c.Mode.Upstream != "" {
		l.History = uint64(c.Epoch)
	}
	// To an election, a volatile copy that has lost its disk is like one that has lost its memory.
	l.RolledBack = l.RolledBack || c.Lost && volatile
	l.Lost = l.Lost || c.Lost && !volatile
}

func (l *ledger) create() {
	if !l.Exists {
		*l = l.withoutData()
		l.Exists = true
		l.Orderly = true
		l.New = true
	}
}

// withoutData returns what remains of the ledger when the data is set aside.
func (l *ledger) withoutData() ledger {
	return ledger{Epoch: l.Epoch, Led: l.Led, Paused: l.Paused, Lineage: l.Lineage}
}

// beginSwitch records that the data of the former lineage has been set aside.
func (l *ledger) beginSwitch(e shard.Epoch, lineage uint64) {
	l.accept(e)
	l.Switching = lineage
}

// endSwitch records that the copy has the new lineage. Without data, Follow creates the copy like a new one.
func (l *ledger) endSwitch(hasData bool) {
	l.Lineage = l.Switching
	l.Switching = 0
	l.Exists = hasData
	l.Orderly = hasData
}

// findOtherData records that the data directory was swapped or rolled back, so that the ledger says nothing about it.
func (l *ledger) findOtherData() {
	l.OtherData = true
	l.Bookmark = ""
	l.Orderly = false
	l.Unverified = true
}

// findOlderData records that the data directory has returned to a snapshot that was taken at a position.
func (l *ledger) findOlderData(at shard.Position) {
	l.Reached = at
	l.Bookmark = ""
	l.RolledBack = true
	l.Orderly = false
	l.Unverified = true
	l.Ahead = l.Ahead && at.Epoch == l.Led
}

// start records that a server is about to start.
func (l *ledger) start(volatile bool) {
	l.RolledBack = l.RolledBack || volatile && !l.Orderly
	l.Orderly = false
}

// observe records the position of the server. If that has fallen, then the data was deleted, or replaced by older data.
func (l *ledger) observe(o Observation) {
	l.Bookmark = o.Bookmark
	if o.PositionLost {
		l.RolledBack = true
		if o.Position != (shard.Position{}) {
			l.Reached = o.Position
		}
		if l.OtherData { // with the last position, the driver would take its records for those of the leader
			l.Reached = shard.Position{}
		} else if l.Ahead { // otherwise a follower with the previous epoch's data could win a tie against this copy
			l.Reached.Epoch = l.Led
		}
		l.hear(l.Reached)
		return
	}
	l.RolledBack = l.RolledBack || o.Position.Compare(l.Reached) < 0
	l.Reached = o.Position
	l.hear(o.Position)
	if l.Goal != (shard.Position{}) && l.Reached.Compare(l.Goal) >= 0 {
		l.Lost = false
		l.Goal = shard.Position{}
	}
}

// hearLeader records the present position of the copy's leader.
func (l *ledger) hearLeader(p shard.Position) {
	l.hear(p)
	if l.Lost && l.Goal == (shard.Position{}) {
		l.Goal = p
	}
}

func (l *ledger) hear(p shard.Position) {
	if p.Compare(l.Heard) > 0 {
		l.Heard = p
	}
}

// catchUp records that the copy leads, or has reached a position that its leader had after the copy's latest start.
// Whatever the copy has heard of beyond its own epoch is lost for good, and an election has reported that.
func (l *ledger) catchUp() {
	l.New = false
	l.Lost = false
	l.Goal = shard.Position{}
	l.RolledBack = false
	l.Unverified = false
	l.Ahead = false
	l.OtherData = false
	l.Heard = l.Reached
}

// lead records that the server is about to be promoted. An asynchronous leader acknowledges writes that no other copy
// has, until it has yielded.
func (l *ledger) lead(c shard.Copy) {
	assert.Debug(l.Led < c.Epoch && !l.Lost, "a copy is promoted twice in an epoch, or although it was lost")
	l.catchUp()
	l.Led = c.Epoch
	l.Unverified = c.Mode.Async
	l.Ahead = c.Mode.Async
}

// yield records that a successor has all records of this leader.
func (l *ledger) yield() {
	l.Unverified = false
	l.Ahead = false
}

// checkSuccessorOf asserts the invariants of a ledger that is about to replace the stored one.
func (l *ledger) checkSuccessorOf(stored *ledger) {
	isDropped := l.Epoch == 0 && !l.Exists
	assert.Debug(isDropped || l.Epoch >= stored.Epoch && l.Led >= stored.Led, "an epoch of the ledger falls")
	assert.Debug(l.Led <= l.Epoch, "a copy leads at an epoch that it has not accepted")
	assert.Debug(l.Heard.Compare(l.Reached) >= 0, "a copy has not heard of its own position")
	assert.Debug(l.Lost || l.Goal == shard.Position{}, "a copy that is not lost has a goal")
	assert.Debug(!l.Ahead || l.Unverified, "a leader's writes count as verified")
	assert.Debug(l.Exists || !l.hasRecords() && !l.New && !l.Lost && !l.RolledBack && !l.Unverified,
		"a copy that does not exist has data")
}

// held returns the answer to Fence. A new copy is whole, because it keeps its position until it has all data.
func (l *ledger) held() (shard.Held, error) {
	switch {
	case !l.Exists:
		return shard.Held{Missing: true}, nil
	case l.Lost && l.Goal == shard.Position{}:
		return shard.Held{}, errLost
	case l.Lost:
		return shard.Held{
			Position: l.Goal,
			Async:    shard.AsyncHeld{Heard: l.Heard},
			Origin:   shard.Origin{History: l.History},
		}, nil
	}
	return shard.Held{
		Position: l.Reached,
		Whole:    true,
		Async:    shard.AsyncHeld{Heard: l.Heard, RolledBack: l.RolledBack},
		Origin:   shard.Origin{History: l.History},
	}, nil
}

func (l *ledger) hasRecords() bool { return l.Reached != shard.Position{} }
