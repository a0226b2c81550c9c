// Package liveness decides which nodes are healthy. This file has the states of a node's record and their transitions.
// The Table, on the leader of `sys`, derives transitions from the heartbeats of all nodes. The package is pure:
// records, heartbeats and time go in, changed records and reasons come out. The states guide placement
// (meta/scheduler). Failover does not wait for them: it follows from support (raftgroup/support).
//
//	joining → active ⇄ suspect → failed → active again, under a higher epoch
//	active, suspect → leaving → left, or active again if it is recommissioned
//	joining, suspect, failed, leaving → left, if an operator removes it
//	any state but left → replaced, if a new store takes over its address
//
// Left and replaced are final. In all other states, a node can also be cordoned or draining.
//
// Every change increments the record's generation, so of two concurrent changes one fails. A change that fences the
// node (failed, left, replaced) also increments its epoch. A node that learns of a higher epoch stops serving until it
// has announced itself again.
//
// # Starts
//
// CheckStarts detects copies of a store.
//
// A node counts its starts, but a copy of its store reaches the same count. So every start also generates a random ID,
// which is on disk before the process sends its first message. A store keeps the IDs of its latest starts: its lineage.
// Other nodes record the latest start of the node that they have seen. If that start is missing from the lineage of a
// store, it happened on another copy, and this store lacks votes and writes that the node has made since.
//
// docs/design/storage.md has the protocol and its limits.
package liveness

import (
	"bytes"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Event is a cause of a change to a node's record.
type Event uint8

// The events. The first five come from nodes and the Table, the others from operators and operations.
const (
	Announced    Event = iota // the node started, or learned that it had been declared failed
	Suspected                 // the node may have failed
	Cleared                   // the node is healthy after all
	Failed                    // the node was suspect for too long
	Replaced                  // another store took over its address
	Left                      // the node was leaving, and has no replicas left
	Cordon                    // place no new replicas or leaders on the node
	Uncordon                  // end a cordon and a drain
	Drain                     // cordon the node, and move its leaders away
	Undrain                   // end a drain, but keep the cordon
	Leave                     // start a decommission
	Recommission              // cancel a decommission
	Removed                   // the node is dead and will never return
	numEvents
)

// verbs complete the sentence "n3 cannot be …".
var verbs = [numEvents]string{
	"announced", "suspected", "cleared", "declared failed", "replaced", "marked as left",
	"cordoned", "uncordoned", "drained", "undrained", "decommissioned", "recommissioned", "removed",
}

func (e Event) String() string { return verbs[e] }

// nextState returns the state after the event, and whether the event is possible. Events are idempotent, so that a
// caller can retry after an unknown outcome.
func (e Event) nextState(s metapb.NodeState) (to metapb.NodeState, ok bool) {
	const (
		joining  = metapb.NodeState_NODE_STATE_JOINING
		active   = metapb.NodeState_NODE_STATE_ACTIVE
		suspect  = metapb.NodeState_NODE_STATE_SUSPECT
		failed   = metapb.NodeState_NODE_STATE_FAILED
		leaving  = metapb.NodeState_NODE_STATE_LEAVING
		left     = metapb.NodeState_NODE_STATE_LEFT
		replaced = metapb.NodeState_NODE_STATE_REPLACED
	)
	from := func(states ...metapb.NodeState) bool { return slices.Contains(states, s) }
	switch e {
	case Announced:
		if s == leaving {
			return leaving, true
		}
		return active, from(joining, active, suspect, failed)
	case Suspected:
		return suspect, from(active, suspect)
	case Cleared:
		return active, from(active, suspect)
	case Failed:
		return failed, from(suspect, failed)
	case Replaced:
		return replaced, from(joining, active, suspect, failed, leaving, replaced)
	case Left:
		return left, from(leaving, left)
	case Cordon, Uncordon, Drain, Undrain:
		return s, from(joining, active, suspect, failed, leaving)
	case Leave:
		return leaving, from(active, suspect, leaving)
	case Recommission:
		return active, from(active, leaving)
	case Removed:
		return left, from(joining, suspect, failed, leaving, left)
	}
	return s, false
}

// fences reports whether entering the state increments the node's epoch, which makes the node stop serving.
func fences(s metapb.NodeState) bool {
	switch s {
	case metapb.NodeState_NODE_STATE_FAILED, metapb.NodeState_NODE_STATE_LEFT, metapb.NodeState_NODE_STATE_REPLACED:
		return true
	}
	return false
}

// IsFinal reports whether the node can never return under this record.
func IsFinal(s metapb.NodeState) bool {
	return s == metapb.NodeState_NODE_STATE_LEFT || s == metapb.NodeState_NODE_STATE_REPLACED
}

// IsSuccessor reports whether next may replace old in `sys`. A record belongs to one node and one store, and does not
// change once it is final. Each change raises the generation, and a change that fences the node also raises the epoch.
func IsSuccessor(old, next *metapb.NodeRecord) bool {
	sameNode := next.NodeId == old.NodeId && bytes.Equal(next.StoreUuid, old.StoreUuid)
	minEpoch := old.Epoch
	if next.State != old.State && fences(next.State) {
		minEpoch++
	}
	return sameNode && !IsFinal(old.State) && next.Generation > old.Generation && next.Epoch >= minEpoch
}

// IllegalTransition is returned for an event that is impossible in the node's state.
type IllegalTransition struct {
	Node  base.NodeID
	State metapb.NodeState
	Event Event
}

func (e *IllegalTransition) Error() string {
	possible := "its record is final"
	if list := PossibleEvents(e.State); len(list) > 0 {
		words := make([]string, len(list))
		for i, p := range list {
			words[i] = p.String()
		}
		possible = "it can be " + strings.Join(words, ", ")
	}
	return fmt.Sprintf("%s cannot be %s: it %s; %s", e.Node, e.Event, stateWords(e.State), possible)
}

func stateWords(s metapb.NodeState) string {
	switch s {
	case metapb.NodeState_NODE_STATE_LEFT:
		return "has left"
	case metapb.NodeState_NODE_STATE_REPLACED:
		return "was replaced by another store at its address"
	}
	return "is " + StateName(s)
}

// StateName returns the name of the state for display.
func StateName(s metapb.NodeState) string {
	return strings.ToLower(strings.TrimPrefix(s.String(), "NODE_STATE_"))
}

// PossibleEvents returns the events that an operator can cause in this state.
func PossibleEvents(s metapb.NodeState) (out []Event) {
	for e := Cordon; e < numEvents; e++ {
		to, ok := e.nextState(s)
		if moves := e >= Leave; ok && (!moves || to != s) {
			out = append(out, e)
		}
	}
	return out
}

// Apply returns the record after the event, or r itself if nothing changes. An impossible event returns
// *IllegalTransition. r is never modified.
func Apply(r *metapb.NodeRecord, e Event, reason string, unixMicros int64) (*metapb.NodeRecord, error) {
	to, ok := e.nextState(r.State)
	if !ok {
		return nil, &IllegalTransition{Node: base.NodeID(r.NodeId), State: r.State, Event: e}
	}
	out := proto.CloneOf(r)
	switch e {
	case Cordon:
		out.Cordoned = true
	case Uncordon:
		out.Cordoned, out.Draining = false, false
	case Drain:
		out.Cordoned, out.Draining = true, true
	case Undrain:
		out.Draining = false
	}
	if to != r.State {
		out.State, out.Reason, out.SinceUnixMicros = to, reason, unixMicros
		out.Decommissioned = e == Left
		if fences(to) {
			out.Epoch++
		}
	}
	if proto.Equal(out, r) {
		return r, nil
	}
	assert.Debug(!IsFinal(r.State), "the record of a node changes after the node has left")
	out.Generation++
	return out, nil
}

// Announce returns the record after the node announced itself with the properties in announced, or r itself if nothing
// changes. Fields that operators set, such as a cordon, are kept. A suspect node becomes active only if it has
// restarted, because reaching one node with an announcement does not prove that the other nodes hear it.
func Announce(r, announced *metapb.NodeRecord, reason string, unixMicros int64) (*metapb.NodeRecord, error) {
	updated := proto.CloneOf(r)
	updated.Address, updated.Locality = announced.Address, announced.Locality
	updated.Version, updated.Incarnation, updated.Start = announced.Version, announced.Incarnation, announced.Start
	updated.Attributes, updated.Agents = announced.Attributes, announced.Agents
	updated.DiskBytes, updated.Cpus = announced.DiskBytes, announced.Cpus
	updated.Name, updated.NameChosen = announced.Name, announced.NameChosen
	out, err := updated, error(nil)
	if r.State != metapb.NodeState_NODE_STATE_SUSPECT || announced.Incarnation > r.Incarnation {
		out, err = Apply(updated, Announced, reason, unixMicros)
	}
	switch {
	case err != nil:
		return nil, err
	case out != updated:
		return out, nil
	case proto.Equal(updated, r):
		return r, nil
	}
	updated.Generation++
	return updated, nil
}
