package route

import (
	"errors"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Request decides where a request goes, and whether and when it is repeated after a failure. It does no I/O: the caller
// finds the range in the cache or with a Lookup, tries the node, and calls Succeeded or Failed.
type Request struct {
	Keyspace base.KeyspaceID
	Key      []byte // the range that holds this key serves the request

	retry   Retry
	used    *metapb.RangeDescriptor // the descriptor of the last attempt; nil if the range was not known
	leader  base.NodeID             // the leader that the local replica knew at the last attempt, or 0
	suspect bool                    // an earlier attempt suggested that the cached descriptor is stale
}

// Next is what to do after a failed attempt.
type Next struct {
	// Err ends the request. It is the error of the attempt, or a *base.SeveralRanges.
	Err error
	// Wait is the pause before the next attempt. It ends early if a leader or a descriptor becomes known.
	Wait time.Duration
	// Refresh is set if the index should be asked for a newer descriptor than this one, in the background (see
	// NewRefresh).
	Refresh *metapb.RangeDescriptor
}

// Node returns the node to try. d is the range that holds the key, and local its replica on this node.
func (q *Request) Node(d *metapb.RangeDescriptor, local LocalReplica) base.NodeID {
	elected := local.Initialized && local.Leader != 0 && local.Leader != q.leader
	q.used, q.leader = d, local.Leader
	if elected { // another node would refuse, and the request would back off again
		return local.Leader
	}
	return q.retry.Target(d, local)
}

// Succeeded records that the target has served the request.
func (q *Request) Succeeded(c *Cache) {
	if q.suspect && q.used != nil {
		c.ClearSuspect(q.used)
	}
}

// Failed records the error of the last attempt, which is one of package base, or a *NoRange from a lookup. Any other
// error is the request's own result.
func (q *Request) Failed(c *Cache, err error, now base.Instant) (next Next) {
	used := q.used
	q.used = nil
	var moved *base.RangeMoved
	if errors.As(err, &moved) && used != nil {
		if several := CheckSeveral(moved, used, q.Keyspace, q.Key); several != nil {
			for _, d := range moved.Descriptors {
				c.Put(d)
			}
			several.Descriptors = c.WithNeighbors(several.Descriptors)
			return Next{Err: several}
		}
		c.Moved(used, moved.Descriptors)
	}
	retry, try := q.retry.After(err)
	q.retry = retry
	if try.GiveUp {
		return Next{Err: err}
	}
	next.Wait = try.Wait
	if try.Suspect && used != nil {
		q.suspect = true
		if c.markSuspect(used, now, isEarly(used)) {
			next.Refresh = used
		}
	}
	return next
}
