package supervisor

import (
	"errors"

	"github.com/cairndb/cairn/shard"
)

// ledger is what the kit knows about the data of a copy. It is stored in state.json, so fields may only be added. Its
// methods decide what the copy answers in an election, and do no I/O.
//
// A change of Epoch, Led, Exists, Lost or Orderly is synced before it has any effect. The positions are stored about
// once a second. A stored position that is too low cannot hide a crash, because Orderly is then unset.
type ledger struct {
	Epoch  shard.Epoch `json:"epoch"`  // the highest that the copy has accepted
	Exists bool        `json:"exists"` // Lead or Follow has created the copy
	Paused bool        `json:"paused,omitempty"`
	// Led is the epoch of the latest promotion, whether or not that has succeeded. Invariant: Led <= Epoch.
	Led shard.Epoch `json:"led,omitempty"`
	// Orderly is set while no server runs, if the last one has exited on request, or if there was none.
	Orderly bool `json:"orderly,omitempty"`

	// Reached is the position that the server had when it was last observed.
	Reached shard.Position `json:"reached"`
	// Heard is the highest position that this copy or its leader is known to have had.
	Heard shard.Position `json:"heard"`
	// History is the epoch of the records of a foreign primary.
	History uint64 `json:"history,omitempty"`

	// These marks end when the copy has caught up with a leader, or leads.

	New        bool `json:"new,omitempty"`         // the copy has not received the shard's data yet
	Lost       bool `json:"lost,omitempty"`        // see shard.Copy.Lost
	RolledBack bool `json:"rolled_back,omitempty"` // see shard.Held.RolledBack
	Unverified bool `json:"unverified,omitempty"`  // the copy may have writes that the next leader lacks
	OtherData  bool `json:"other_data,omitempty"`  // Reached may describe another directory than the present one

	// Ahead is set while the copy may have acknowledged records of the epoch Led that Reached does not show. It ends
	// when the copy has yielded, or has caught up with another leader. Invariant: Ahead implies Unverified.
	Ahead bool `json:"ahead,omitempty"`

	SetAside string `json:"set_aside,omitempty"` // see shard.Status.SetAside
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
	if c.Upstream != "" {
		l.History = uint64(c.Epoch)
	}
	// To an election, a volatile copy that has lost its disk is like one that has lost its memory.
	l.RolledBack = l.RolledBack || c.Lost && volatile
	l.Lost = l.Lost || c.Lost && !volatile
}

func (l *ledger) create() {
	if !l.Exists {
		*l = ledger{Epoch: l.Epoch, Led: l.Led, Paused: l.Paused, Exists: true, Orderly: true, New: true}
	}
}

// findOtherData records that the data directory was swapped or rolled back, so that the ledger says nothing about it.
func (l *ledger) findOtherData() {
	l.OtherData = true
	l.Orderly = false
	l.Unverified = true
}

// start records that a server is about to start.
func (l *ledger) start(volatile bool) {
	l.RolledBack = l.RolledBack || volatile && !l.Orderly
	l.Orderly = false
}

// observe records the position of the server. If that has fallen, then the data was deleted, or replaced by older data.
func (l *ledger) observe(o Observation) {
	if o.PositionLost {
		l.RolledBack = true
		if l.OtherData { // with the last position, the driver would take its records for those of the leader
			l.Reached = shard.Position{}
		} else if l.Ahead { // otherwise a follower with the previous epoch's data could win a tie against this copy
			l.Reached.Epoch = l.Led
			l.hear(l.Reached)
		}
		return
	}
	l.RolledBack = l.RolledBack || o.Position.Compare(l.Reached) < 0
	l.Reached = o.Position
	l.hear(o.Position)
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
	l.RolledBack = false
	l.Unverified = false
	l.Ahead = false
	l.OtherData = false
	l.Heard = l.Reached
}

// lead records that the server is about to be promoted. An asynchronous leader acknowledges writes that no other copy
// has, until it has yielded.
func (l *ledger) lead(c shard.Copy) {
	l.catchUp()
	l.Led = c.Epoch
	l.Unverified = c.Async
	l.Ahead = c.Async
}

// yield records that a successor has all records of this leader.
func (l *ledger) yield() {
	l.Unverified = false
	l.Ahead = false
}

// held returns the answer to Fence. A new copy is whole, because it keeps its position until it has all data.
func (l *ledger) held() (shard.Held, error) {
	switch {
	case !l.Exists:
		return shard.Held{Missing: true}, nil
	case l.Lost:
		return shard.Held{}, errLost
	}
	return shard.Held{
		Position:   l.Reached,
		Whole:      true,
		Heard:      l.Heard,
		RolledBack: l.RolledBack,
		History:    l.History,
	}, nil
}

func (l *ledger) hasRecords() bool { return l.Reached != shard.Position{} }
