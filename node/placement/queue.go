package placement

import (
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/scheduler"
)

// actionQueue holds the actions that wait to be sent. A scheduler repeats its requests on timers, even if they are
// still queued. A newer action therefore replaces a queued one with the same subject, and takes its place in the order.
// That limits the queue to one report per node, one assignment per range, and one reservation per range and node.
type actionQueue struct {
	order   []subject
	actions map[subject]scheduler.Action
}

// subject identifies the actions that supersede each other. A report has no range, and an assignment no node.
type subject struct {
	node base.NodeID
	id   base.RangeID
}

func (q *actionQueue) len() int { return len(q.order) }

func (q *actionQueue) push(actions []scheduler.Action) {
	for _, a := range actions {
		s := subject{a.Node, a.Range}
		if a.Assign != nil {
			s.node = 0 // an assignment's node is only a hint at the leader
		}
		if _, queued := q.actions[s]; !queued {
			q.order = append(q.order, s)
		}
		if q.actions == nil {
			q.actions = make(map[subject]scheduler.Action)
		}
		q.actions[s] = a
	}
	assert.Debug(len(q.order) == len(q.actions), "an action is queued without a place in the order")
}

// pop removes the first action. The queue must not be empty.
func (q *actionQueue) pop() scheduler.Action {
	a := q.actions[q.order[0]]
	delete(q.actions, q.order[0])
	q.order = q.order[1:]
	if len(q.order) == 0 {
		*q = actionQueue{} // frees the memory of a burst
	}
	return a
}
