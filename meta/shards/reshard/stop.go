package reshard

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// Stop decides when the leader of one source may propose the cut. The caller ends the leader's right to serve, calls
// Yield for all Targets at once, and calls Next after each answer. A Stop is not safe for concurrent use.
type Stop struct {
	request  Request
	source   *metapb.RangeDescriptor
	absent   Absences
	pending  []base.NodeID        // the targets for which Yield has not returned
	position *leadership.Position // from the first answer
	failure  error
	deadline base.Instant
}

// NewStop begins to stop the source d. It does not wait for the absent copies.
func NewStop(r Request, d *metapb.RangeDescriptor, absent Absences, now base.Instant) *Stop {
	s := &Stop{request: r, source: d, absent: Absences{}, deadline: now.Add(stopTimeout)}
	maps.Copy(s.absent, absent)
	if desc.ModeOf(d) == desc.ModeDataless {
		s.deadline = now.Add(ownerStopTimeout)
	}
	for _, replica := range d.Replicas {
		n := base.NodeID(replica.NodeId)
		if n == s.leader() || desc.ModeOf(d) != desc.ModeDataless && replica.Kind != desc.Witness && absent[n] == "" {
			s.pending = append(s.pending, n)
		}
	}
	return s
}

// Targets returns the nodes for whose copies Yield has not returned. At first they include the leader's node.
func (s *Stop) Targets() []base.NodeID { return slices.Clone(s.pending) }

// OnYielded records that the copy on a node has reached the position at which the leader has stopped.
func (s *Stop) OnYielded(n base.NodeID, at leadership.Position) {
	s.remove(n)
	opened := leadership.PositionOf(s.source.ShardLeader.Position)
	switch {
	case s.position != nil && *s.position != at:
		s.failure = fmt.Errorf("the storage has not stopped: Yield has returned both %d:%d and %d:%d",
			s.position.Epoch, s.position.Offset, at.Epoch, at.Offset)
	case at.Compare(opened) < 0 || (leadership.Held{Position: at}).Check(s.source) != nil:
		s.failure = fmt.Errorf("the storage has stopped at %d:%d, which is not in the present epoch",
			at.Epoch, at.Offset)
	}
	s.position = &at
}

// OnFailed records that Yield has failed for the copy on a node.
func (s *Stop) OnFailed(n base.NodeID, reason string) {
	s.remove(n)
	s.absent[n] = "cannot reach the leader's position: " + reason
	if n == s.leader() {
		s.failure = errors.New("the leader cannot stop: " + reason)
	}
}

// Next returns the closing position if the cut may be proposed, or an error if it is cancelled. Otherwise it returns
// the time of the next call. Until lentUntil, another process may still serve under the range's lease.
func (s *Stop) Next(now, lentUntil base.Instant) (at *leadership.Position, again base.Instant, err error) {
	if err := cmp.Or(s.failure, s.request.CheckQuorum(s.source, s.absent)); err != nil {
		return nil, 0, err
	}
	behind := maps.Clone(s.absent)
	for _, n := range s.pending {
		behind[n] = "has not reached the leader's position in time"
	}
	switch err = s.request.CheckQuorum(s.source, behind); {
	case slices.Contains(s.pending, s.leader()):
		err = errors.New("the leader has not stopped in time")
	case err != nil:
	case lentUntil > now: // the election of a new range would not wait for this loan
		if now < s.deadline {
			return nil, now.Add(recallPoll), nil
		}
		err = errors.New("the leader's process has not returned its lease in time")
	case len(s.pending) == 0 || now >= s.deadline:
		return s.position, 0, nil
	default:
		s.deadline = min(s.deadline, now.Add(stragglerGrace))
	}
	if now >= s.deadline {
		return nil, 0, err
	}
	return nil, s.deadline, nil
}

func (s *Stop) leader() base.NodeID { return base.NodeID(s.source.ShardLeader.NodeId) }

func (s *Stop) remove(n base.NodeID) {
	s.pending = slices.DeleteFunc(s.pending, func(other base.NodeID) bool { return other == n })
}
