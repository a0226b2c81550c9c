package workloads

import (
	"encoding/binary"
	"fmt"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/mvccpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
)

// lock is a workload in which sessions, each with a lease, compete for locks as in etcd's concurrency.Mutex: each
// session puts a key under its lease, and the oldest key owns the lock. An owner writes to a register with its fencing
// token. Sessions keep their leases alive, pause for too long, disappear without revoking their lease, or end properly.
type lock struct {
	prefix      string
	manyRanges  bool
	splitQueues bool // the keys of a lock may lie in several ranges
	sessions    map[int]*session
	leases      []int64 // lease ids of all sessions, including past ones
}

// session is the state of one client.
type session struct {
	lease     int64
	granted   bool
	lock      int64  // the lock that it competes for
	key       string // its key in the lock's queue
	token     int64  // create revision of its key; 0 if it has none
	owner     bool   // the session has seen that it owns the lock
	acquiring bool   // the session is trying to put its key into the queue
	idleTurns int    // number of calls to Next that the session still skips
	writes    int    // number of writes to the register
}

const locks = 2

// randomTTL returns the TTL for a new lease, in seconds. 2 is the minimum that etcd grants.
func randomTTL(r *base.Rand) int64 { return 2 + r.Int63n(4) }

func newLock(prefix string, _ int) linearizability.Workload {
	return &lock{prefix: prefix, sessions: map[int]*session{}}
}

func newSpreadLock(prefix string, _ int) linearizability.Workload {
	return &lock{prefix: prefix, sessions: map[int]*session{}, manyRanges: true}
}

func newCrossLock(prefix string, _ int) linearizability.Workload {
	return &lock{prefix: prefix, sessions: map[int]*session{}, manyRanges: true, splitQueues: true}
}

func (w *lock) dir(n int64) string      { return fmt.Sprintf("%sl/%d/", w.prefix, n) }
func (w *lock) register(n int64) string { return fmt.Sprintf("%sr/%d/v", w.prefix, n) }

// Setup implements linearizability.Workload. It sets the token of each register to 0.
func (w *lock) Setup() (out []proto.Message) {
	for n := range int64(locks) {
		out = append(out, &pb.PutRequest{Key: []byte(w.register(n)), Value: checkers.FencedValue(0, 0, 0)})
	}
	return out
}

// Next implements linearizability.Workload.
func (w *lock) Next(client int, r *base.Rand) proto.Message {
	s := w.sessions[client]
	if s == nil {
		s = &session{lease: w.randomLeaseID(r), lock: r.Int63n(locks)}
		s.key = fmt.Sprintf("%s%016x", w.dir(s.lock), s.lease)
		w.sessions[client], w.leases = s, append(w.leases, s.lease)
	}
	switch x := r.Int63n(100); {
	case s.idleTurns > 0:
		s.idleTurns--
		return nil
	case !s.granted:
		return &pb.LeaseGrantRequest{TTL: randomTTL(r), ID: s.lease}
	case x < 2: // the session disappears without revoking its lease
		delete(w.sessions, client)
		return nil
	case x < 4: // a long pause, during which its lease may expire
		s.idleTurns = 5 + int(r.Int63n(40))
		return nil
	case x < 7:
		delete(w.sessions, client)
		return &pb.LeaseRevokeRequest{ID: s.lease}
	case x < 11:
		return &pb.LeaseTimeToLiveRequest{ID: w.leases[r.Int63n(int64(len(w.leases)))], Keys: r.Int63n(2) == 0}
	case x < 12:
		return &pb.LeaseLeasesRequest{}
	case x < 15:
		return getPrefix(w.dir(s.lock))
	case x < 50:
		return &pb.LeaseKeepAliveRequest{ID: s.lease}
	}
	return w.compete(client, s, r)
}

// compete returns the session's next step towards the lock or, for the owner, the next write.
func (w *lock) compete(client int, s *session, r *base.Rand) proto.Message {
	switch {
	case s.token == 0 || s.acquiring:
		return w.acquire(s)
	case !s.owner: // check whether an older key exists
		return &pb.RangeRequest{
			Key:        []byte(w.dir(s.lock)),
			RangeEnd:   prefixEnd(w.dir(s.lock)),
			SortTarget: pb.RangeRequest_CREATE,
			SortOrder:  pb.RangeRequest_ASCEND,
			Limit:      1,
		}
	case r.Int63n(6) == 0:
		s.token, s.owner = 0, false
		return &pb.DeleteRangeRequest{Key: []byte(s.key), PrevKv: true}
	}
	s.writes++
	value := checkers.FencedValue(s.token, client, s.writes)
	key := w.register(s.lock)
	return &pb.TxnRequest{
		Compare: []*pb.Compare{
			{
				Key:         []byte(key),
				Target:      pb.Compare_VALUE,
				Result:      pb.Compare_LESS,
				TargetUnion: &pb.Compare_Value{Value: value},
			},
		},
		Success: []*pb.RequestOp{put(key, value)}, Failure: []*pb.RequestOp{read(get(key))},
	}
}

// acquire returns the transaction of concurrency.Mutex: it puts the session's key if it is missing, and reads the
// oldest key.
func (w *lock) acquire(s *session) *pb.TxnRequest {
	s.acquiring = true
	dir := w.dir(s.lock)
	first := read(&pb.RangeRequest{
		Key:        []byte(dir),
		RangeEnd:   prefixEnd(dir),
		SortTarget: pb.RangeRequest_CREATE,
		SortOrder:  pb.RangeRequest_ASCEND,
		Limit:      1,
	})
	put := &pb.RequestOp{
		Request: &pb.RequestOp_RequestPut{
			RequestPut: &pb.PutRequest{Key: []byte(s.key), Value: []byte(s.key), Lease: s.lease},
		},
	}
	return &pb.TxnRequest{
		Compare: []*pb.Compare{
			{
				Key:         []byte(s.key),
				Target:      pb.Compare_CREATE,
				Result:      pb.Compare_EQUAL,
				TargetUnion: &pb.Compare_CreateRevision{},
			},
		},
		Success: []*pb.RequestOp{put, first}, Failure: []*pb.RequestOp{read(get(s.key)), first},
	}
}

// randomLeaseID returns the id for a new lease. In a keyspace with many ranges, the id determines the range that stores
// the lease. Half of the ids then start with the same bytes as a lock's keys, so that the lease is stored near the
// lock.
func (w *lock) randomLeaseID(r *base.Rand) int64 {
	id := r.Uint64()>>1 | 1
	if w.manyRanges && r.Int63n(2) == 0 {
		near := binary.BigEndian.AppendUint64(nil, id)
		copy(near[:4], w.dir(r.Int63n(locks)))
		id = binary.BigEndian.Uint64(near) &^ (1 << 63)
	}
	return int64(id)
}

// Ended implements linearizability.Workload.
func (w *lock) Ended(op *linearizability.Op) {
	s := w.sessions[op.Client]
	if s == nil {
		return
	}
	if op.Outcome != linearizability.OK {
		w.onFailure(op, s)
		return
	}
	switch resp := op.Response.(type) {
	case *pb.LeaseGrantResponse:
		s.granted = true
	case *pb.LeaseKeepAliveResponse:
		if resp.TTL <= 0 {
			delete(w.sessions, op.Client)
		}
	case *pb.RangeResponse:
		if op.Request.(*pb.RangeRequest).Limit == 1 {
			w.onOldestKey(op.Client, s, resp.Kvs)
		}
	case *pb.TxnResponse:
		if s.acquiring {
			w.onAcquire(op.Client, s, resp)
		} else if !resp.Succeeded { // the register has a larger token, so the session has lost the lock
			delete(w.sessions, op.Client)
		}
	}
}

// onFailure handles a failed request or an unknown outcome. Usually the lease has expired.
func (w *lock) onFailure(op *linearizability.Op, s *session) {
	switch op.Request.(type) {
	case *pb.LeaseGrantRequest:
		delete(w.sessions, op.Client) // retry with another id, since the lease may have been granted
	case *pb.TxnRequest:
		if s.acquiring && op.Outcome == linearizability.Failed {
			delete(w.sessions, op.Client)
		}
	}
}

func (w *lock) onAcquire(client int, s *session, resp *pb.TxnResponse) {
	s.acquiring = false
	if resp.Succeeded {
		s.token = resp.Header.GetRevision()
	} else if kvs := resp.Responses[0].GetResponseRange().GetKvs(); len(kvs) == 1 {
		s.token = kvs[0].CreateRevision
	}
	w.onOldestKey(client, s, resp.Responses[1].GetResponseRange().GetKvs())
}

// onOldestKey handles a read of the oldest key. If the session's own key is missing, its lease has expired.
func (w *lock) onOldestKey(client int, s *session, first []*mvccpb.KeyValue) {
	if len(first) == 0 || first[0].CreateRevision > s.token {
		delete(w.sessions, client)
		return
	}
	s.owner = string(first[0].Key) == s.key
}

// Final implements linearizability.Workload.
func (w *lock) Final() (out []proto.Message) {
	out = append(out, &pb.LeaseLeasesRequest{})
	for n := range int64(locks) {
		out = append(out, getPrefix(w.dir(n)), get(w.register(n)))
	}
	return out
}

// Checkers implements linearizability.Workload.
func (w *lock) Checkers() []linearizability.Checker {
	out := []linearizability.Checker{
		checkers.PhantomWrites(w.prefix),
		checkers.LostWrites(w.prefix + "r/"),
		checkers.Linearizable(w.prefix+"r/", true /* perKey */),
		checkers.Fencing(w.prefix+"l/", w.prefix+"r/"),
		checkers.Leases(w.prefix+"l/", w.manyRanges),
	}
	if w.manyRanges {
		return append(out, checkers.RevisionsMultiRange(w.prefix, w.splitQueues /* perKey */))
	}
	return append(out, checkers.Revisions(w.prefix))
}
