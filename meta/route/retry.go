package route

import (
	"errors"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// LocalReplica describes the local replica of a range. The zero value means that there is none.
type LocalReplica struct {
	Node base.NodeID
	// Initialized reports whether the node has an initialized replica. An uninitialized one cannot answer, and its
	// information does not count: it may have been removed since, and know a leader from long ago.
	Initialized bool
	Leader      base.NodeID // leader known to that replica, or 0
}

// Order returns the nodes to try for a range, without duplicates: the local node if it has a replica (it answers at
// once and may know the leader), then voters, then learners. A local node without a replica is left out, unless the
// descriptor lists no other node. Then it is the only result, and the caller must reject the request like any node
// without a replica.
func Order(d *metapb.RangeDescriptor, local LocalReplica) []base.NodeID {
	out := make([]base.NodeID, 0, len(d.GetReplicas()))
	if local.Initialized && desc.ReplicaOn(d, local.Node) != nil {
		out = append(out, local.Node)
	}
	for _, learners := range []bool{false, true} {
		for _, r := range d.GetReplicas() {
			n := base.NodeID(r.NodeId)
			if (r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER) == learners &&
				n != local.Node && !slices.Contains(out, n) {
				out = append(out, n)
			}
		}
	}
	if len(out) == 0 {
		out = append(out, local.Node)
	}
	return out
}

// Retry is the retry state of a request. It is a value: After returns the next state. The zero value is a request
// before its first attempt. Only failures that certainly had no effect are retried.
type Retry struct {
	tries            int           // failed attempts
	turn             int           // the number of times that the request moved on to the next node
	immediateRetries int           // consecutive retries without a pause
	pause            time.Duration // length of the last pause
	hint             base.NodeID   // node suggested by the last response, or 0
	busy             bool          // the last node was overloaded, but may still be the leader
}

// Target returns the node to try now: the one suggested by the last response, the leader known to the local replica, or
// the range's nodes in turn. The local replica's view of the leader may be stale, so Target tries that leader only once
// per cycle through the nodes. If the target is the local node and has no replica, the attempt fails with
// base.RangeMoved, as on any node without a replica.
func (r Retry) Target(d *metapb.RangeDescriptor, local LocalReplica) base.NodeID {
	switch {
	case r.hint != 0:
		return r.hint
	case local.Initialized && local.Leader != 0 && (r.busy || r.turn%(len(d.GetReplicas())+1) == 0):
		return local.Leader
	}
	nodes := Order(d, local)
	return nodes[r.turn%len(nodes)]
}

// Try is the next action of a request.
type Try struct {
	GiveUp bool
	// Wait is the pause before the next attempt. It ends early if the missing leader or descriptor becomes known. 0
	// means none.
	Wait time.Duration
	// Suspect is set if the node does not lead the range and knows no leader. This is brief during an election, but
	// permanent if the range has moved away from all nodes in the cached descriptor. Cache.MarkSuspect distinguishes
	// the two cases by their duration.
	Suspect bool
}

// After returns the next action after err, which is an error of package base or NoRange. Any other error is the
// command's own result, and ends the request.
func (r Retry) After(err error) (Retry, Try) {
	var (
		ambiguous *base.Ambiguous
		notLeader *base.NotLeader
		moved     *base.RangeMoved
		throttled *base.Throttled
		noRange   *NoRange
	)
	r.busy = false
	r.tries++
	if r.tries >= MaxAttempts {
		return r, Try{GiveUp: true}
	}
	switch {
	case errors.As(err, &ambiguous): // checked first, because it may wrap one of the other errors
		return r, Try{GiveUp: true}
	case errors.As(err, &notLeader):
		next := Try{}
		if notLeader.HintNode == 0 {
			r, next = r.nextTurn().backOff(0 /* minWait */)
		} else {
			r, next = r.retryNow(notLeader.HintNode)
		}
		next.Suspect = next.Wait > 0
		return r, next
	case errors.As(err, &moved):
		if len(moved.Descriptors) == 0 {
			return r.nextTurn().backOff(0 /* minWait */)
		}
		return r.nextTurn().retryNow(noHint)
	case errors.As(err, &throttled):
		r = r.nextTurn()
		r.busy = true
		return r.backOff(throttled.RetryAfter)
	case errors.As(err, &noRange):
		return r.backOff(0 /* minWait */)
	}
	return r, Try{GiveUp: true}
}

// nextTurn moves on to the next node.
func (r Retry) nextTurn() Retry {
	r.turn++
	r.hint = 0
	return r
}

// noHint means that the last response suggested no node.
const noHint base.NodeID = 0

// retryNow retries without a pause, on the hinted node if there is one. After too many such retries in a row, it backs
// off instead.
func (r Retry) retryNow(hint base.NodeID) (Retry, Try) {
	if r.immediateRetries >= MaxImmediateRetries {
		return r.nextTurn().backOff(0 /* minWait */)
	}
	r.immediateRetries++
	r.hint = hint
	return r, Try{}
}

// backOff doubles the previous pause, and waits for at least the given time.
func (r Retry) backOff(minWait time.Duration) (Retry, Try) {
	r.immediateRetries = 0
	r.pause = base.RetryBackoff.Next(r.pause)
	return r, Try{Wait: max(r.pause, minWait)}
}
