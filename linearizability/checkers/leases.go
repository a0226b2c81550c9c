package checkers

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
)

// Leases checks the guarantees of client leases, and of the keys below a prefix that are attached to them:
//   - After a grant or keep-alive, a lease exists for its TTL, by the driver's clock, unless a client revokes it.
//     So do its keys, unless a client deletes them.
//   - A lease that has ended does not exist again, and no key can be attached to it.
//   - When a lease has ended, its keys are deleted. In a keyspace with many ranges, the ranges may start to reject
//     new keys for the lease before they have deleted its existing keys, which may take up to detachTimeout.
//
// manyRanges must be set for a keyspace with many ranges. If the history has no timestamps, the first guarantee is not
// checked.
func Leases(prefix string, manyRanges bool) linearizability.Checker {
	return linearizability.Checker{Name: "leases", Check: func(h *linearizability.History) []linearizability.Violation {
		l := &leases{
			findings:   findings{checker: "leases"},
			prefix:     prefix,
			manyRanges: manyRanges,
			byID:       map[int64]*lease{},
			keys:       map[string][]*attachedKey{},
			deletions:  map[string][]*linearizability.Op{},
		}
		for _, op := range h.Ops {
			l.addGrant(op)
		}
		for _, op := range h.Ops {
			l.addLeaseOp(op)
		}
		for _, op := range h.Ops {
			l.addKeys(op)
		}
		for _, op := range answered(h) {
			l.checkReads(op)
		}
		for _, id := range slices.Sorted(maps.Keys(l.byID)) {
			l.checkLifetime(l.byID[id])
		}
		return l.found
	}}
}

const (
	// maxDriftPercent is the largest difference in rate between the clocks of a node and the test driver. It is the
	// drift that Cairn's leases tolerate, rounded up.
	maxDriftPercent = 6
	// detachTimeout is the time limit, without faults, for deleting keys in other ranges after their lease has ended.
	detachTimeout = 30 * time.Second
)

type leases struct {
	findings
	prefix     string
	manyRanges bool
	byID       map[int64]*lease
	keys       map[string][]*attachedKey        // by key
	deletions  map[string][]*linearizability.Op // operations that may have deleted a key, by key
}

// lease is what the history proves about a lease.
type lease struct {
	id             int64
	granted        *linearizability.Op
	alive          []*linearizability.Op // responses that prove that the lease existed: grants and keep-alives
	earliestExpiry time.Duration         // the lease must exist until this time
	renewedBy      *linearizability.Op   // the grant or keep-alive that determines earliestExpiry
	dead           []*linearizability.Op // responses that prove that the lease has ended
	revokes        []*linearizability.Op // successful revocations, and those with an unknown outcome
}

// attachedKey is one incarnation of a key that is attached to a lease.
type attachedKey struct {
	lease          *lease
	put            *linearizability.Op
	createRevision int64
}

// addGrant adds a successful grant. Leases without an acknowledged grant are not checked.
func (l *leases) addGrant(op *linearizability.Op) {
	resp, ok := op.Response.(*pb.LeaseGrantResponse)
	if !ok || op.Outcome != linearizability.OK {
		return
	}
	if earlier := l.byID[resp.ID]; earlier != nil {
		l.add(fmt.Sprintf("lease %x was granted twice", resp.ID), earlier.granted, op)
		return
	}
	x := &lease{id: resp.ID, granted: op}
	l.byID[resp.ID] = x
	x.addAlive(op, resp.TTL)
}

// addAlive records that a lease existed at some time during an operation, with its full TTL.
func (x *lease) addAlive(op *linearizability.Op, ttl int64) {
	x.alive = append(x.alive, op)
	if until := op.Began + time.Duration(ttl)*time.Second*(100-maxDriftPercent)/100; op.Began > 0 &&
		until > x.earliestExpiry {
		x.earliestExpiry, x.renewedBy = until, op
	}
}

// notFound is etcd's error for a lease that does not exist.
const notFound = "requested lease not found"

// addLeaseOp adds what an operation proves about leases.
func (l *leases) addLeaseOp(op *linearizability.Op) {
	ok := op.Outcome == linearizability.OK
	refused := op.Outcome == linearizability.Failed && strings.Contains(op.Err, notFound)
	switch req := op.Request.(type) {
	case *pb.LeaseKeepAliveRequest:
		if ok {
			l.addTTL(op, req.ID, op.Response.(*pb.LeaseKeepAliveResponse).TTL)
		} else if refused {
			l.addTTL(op, req.ID, leaseEnded)
		}
	case *pb.LeaseTimeToLiveRequest:
		if ok && op.Response.(*pb.LeaseTimeToLiveResponse).TTL < 0 || refused {
			l.addTTL(op, req.ID, leaseEnded)
		}
	case *pb.LeaseRevokeRequest:
		if refused {
			l.addTTL(op, req.ID, leaseEnded)
		} else if x := l.byID[req.ID]; x != nil && op.Outcome != linearizability.Failed {
			x.revokes = append(x.revokes, op)
		}
	case *pb.TxnRequest:
		for _, o := range req.Success {
			if p := o.GetRequestPut(); p != nil && p.Lease != 0 && refused {
				l.addTTL(op, p.Lease, leaseEnded)
			}
		}
	}
}

// leaseEnded is the TTL of a lease that no longer exists.
const leaseEnded = 0

// addTTL records the TTL that a response reports for a lease. Requests that started before the end
// of the grant prove nothing.
func (l *leases) addTTL(op *linearizability.Op, id, ttl int64) {
	x := l.byID[id]
	switch {
	case x == nil || op.Invoked < x.granted.Returned:
	case ttl > 0:
		x.addAlive(op, ttl)
	default:
		x.dead = append(x.dead, op)
	}
}

// addKeys adds the keys that an operation attaches to leases, and those that it may delete.
func (l *leases) addKeys(op *linearizability.Op) {
	for _, w := range possibleWrites(op.Request) {
		if w.deleted && op.Outcome != linearizability.Failed {
			l.deletions[w.key] = append(l.deletions[w.key], op) // the workload deletes single keys only
		}
	}
	t, ok := op.Request.(*pb.TxnRequest)
	if !ok || op.Outcome != linearizability.OK || !op.Response.(*pb.TxnResponse).Succeeded {
		return
	}
	for _, o := range t.Success {
		if p := o.GetRequestPut(); p != nil && l.byID[p.Lease] != nil {
			l.addAttachedKey(op, p, l.byID[p.Lease])
		}
	}
}

// checkReads checks all reads of attached keys in an operation.
func (l *leases) checkReads(op *linearizability.Op) {
	for _, r := range readsOf(op) {
		if strings.HasPrefix(string(r.req.Key), l.prefix) && !r.req.Serializable && r.req.Revision == 0 {
			l.checkRead(op, r)
		}
	}
}

func (l *leases) addAttachedKey(op *linearizability.Op, p *pb.PutRequest, x *lease) {
	key := string(p.Key)
	l.keys[key] = append(l.keys[key], &attachedKey{lease: x, put: op, createRevision: revisionOf(op)})
	if dead := x.endedBefore(op, l.manyRanges); dead != nil {
		l.add(fmt.Sprintf("%q was attached to lease %x after its end", key, x.id), dead, op)
	}
}

// endedBefore returns an operation, completed before op started, which proves that a lease and all its keys are gone.
// In a keyspace with many ranges only the lease's own range can prove that (docs/design/client-leases.md); a rejected
// write or a missing key does not.
func (x *lease) endedBefore(op *linearizability.Op, manyRanges bool) *linearizability.Op {
	for _, r := range x.revokes {
		if r.Outcome == linearizability.OK && r.Returned < op.Invoked {
			return r
		}
	}
	for _, d := range x.dead {
		if d.Returned < op.Invoked &&
			(!manyRanges || fromLeaseRange(d) || op.Final && d.Ended > 0 && d.Ended+detachTimeout < op.Began) {
			return d
		}
	}
	return nil
}

// fromLeaseRange reports whether the response came from the lease's own range.
func fromLeaseRange(op *linearizability.Op) bool {
	switch op.Request.(type) {
	case *pb.LeaseKeepAliveRequest, *pb.LeaseTimeToLiveRequest, *pb.LeaseRevokeRequest:
		return true
	}
	return false
}

// checkRead checks a read for keys that outlive their lease, and for keys that are missing too early.
func (l *leases) checkRead(op *linearizability.Op, r rangeRead) {
	createRevisions := map[string]int64{}
	first := int64(0) // lowest create revision in the response
	for _, kv := range r.resp.GetKvs() {
		createRevisions[string(kv.Key)] = kv.CreateRevision
		if first == 0 || kv.CreateRevision < first {
			first = kv.CreateRevision
		}
		if x := l.byID[kv.Lease]; x != nil {
			if dead := x.endedBefore(op, l.manyRanges); dead != nil {
				l.add(fmt.Sprintf("%q outlives lease %x", kv.Key, kv.Lease), dead, op)
			}
		}
	}
	begin, end := string(r.req.Key), spanEnd(r.req.Key, r.req.RangeEnd)
	for key, incarnations := range l.keys {
		if key < begin || end != "" && key >= end {
			continue
		}
		for _, k := range incarnations {
			// A read that asks only for the oldest key does not show the newer keys.
			hidden := r.resp.GetMore() && k.createRevision > first
			if k.put.Returned < op.Invoked && createRevisions[key] != k.createRevision && !hidden {
				l.addMissingKey(k, key, op)
			}
		}
	}
}

// addMissingKey handles a missing key. If no client can have deleted it, its lease has ended.
func (l *leases) addMissingKey(k *attachedKey, key string, op *linearizability.Op) {
	for _, e := range l.deletions[key] {
		if e.Invoked < op.Returned && returnedAt(e) > k.put.Invoked {
			return
		}
	}
	if !slices.ContainsFunc(k.lease.dead, func(d *linearizability.Op) bool { return d.Ended <= op.Ended }) {
		k.lease.dead = append(k.lease.dead, op)
	}
}

// checkLifetime checks that a lease has not ended too early, and does not exist again after its end.
func (l *leases) checkLifetime(x *lease) {
	for _, d := range x.dead {
		if slices.ContainsFunc(x.revokes, func(r *linearizability.Op) bool { return r.Invoked < d.Returned }) {
			continue
		}
		if d.Ended > 0 && d.Ended < x.earliestExpiry {
			l.add(fmt.Sprintf("lease %x ended at %s at the latest, want not before %s",
				x.id, d.Ended, x.earliestExpiry),
				x.renewedBy, d)
			break
		}
	}
	for _, a := range x.alive {
		for _, d := range slices.Concat(x.dead, x.revokes) {
			if d.Outcome != linearizability.Unknown && d.Returned < a.Invoked {
				l.add(fmt.Sprintf("lease %x exists after its end", x.id), d, a)
				return
			}
		}
	}
}
