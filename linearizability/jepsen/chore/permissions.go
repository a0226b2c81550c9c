package chore

import (
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// permissions is a model of docs/how-to/users.md. It shares no code with the nodes.
type permissions map[fact]authpb.Permission_Type

// fact states that a user has a role or, if user is empty, that a custom role has access to a span.
type fact struct {
	user, role string
	span
}

type span struct{ key, end string } // as key and range_end in etcd's API

type user struct {
	name, token, Serial string // only a user with a password has a token
	client              *clientv3.Client
}

// request is a call of a user. It needs one of the roles or, if roles is nil, access to its spans.
type request struct {
	user             *user
	rand             *base.Rand
	message          proto.Message
	method, keyspace string // keyspace is empty for the keyspace of the model
	lease            int64
	roles            []string
	reads, writes    []span
	sent             time.Time
	node             *peer.Peer
	ended            chan struct{} // closed when a watch has ended
}

// lockedOut is the model's role for a user whose certificate or password has ended.
const lockedOut = "locked out"

var clusterRoles = []string{"viewer", "operator", "admin"}

// spanBounds are the keys at which all spans start and end. The locks are called "b" and "d".
var spanBounds = []string{"\x00", "b", "b/", "b0", "d", "d/", "d0", "h"}

// has reports whether a user has one of the roles. A password never gives access to the roles of the cluster.
func (p permissions) has(u *user, roles ...string) bool {
	return slices.ContainsFunc(roles, func(role string) bool {
		_, granted := p[fact{user: u.name, role: role}]
		return granted && (u.token == "" || !slices.Contains(clusterRoles, role))
	})
}

func (p permissions) allows(q *request) (hasAccess bool) {
	if q.roles != nil {
		return p.has(q.user, q.roles...)
	}
	for _, bound := range spanBounds {
		for _, key := range []string{bound, bound + "\x00"} { // no span starts or ends between these samples
			contains := func(s span) bool { return key == s.key || key > s.key && (s.end == "\x00" || key < s.end) }
			read := p.has(q.user, "readwrite", "root", "admin")
			write := read
			for f, kind := range p {
				if f.user == "" && p.has(q.user, f.role) && contains(f.span) {
					read, write = read || kind != clientv3.PermWrite, write || kind != clientv3.PermRead
				}
			}
			if !read && slices.ContainsFunc(q.reads, contains) || !write && slices.ContainsFunc(q.writes, contains) {
				return false
			}
			hasAccess = hasAccess || read || write
		}
	}
	return hasAccess // even the grant of a lease needs access to some key
}

func drawSpan(r *base.Rand) span {
	i := r.Int63n(int64(len(spanBounds)))
	return span{spanBounds[i], cluster.OneOf(r, slices.Concat(spanBounds[i+1:], []string{"", "", "\x00"})...)}
}

// drawSingleKey returns a key that does not belong to a lock.
func drawSingleKey(r *base.Rand) span { return span{key: cluster.OneOf(r, "b", "b0", "d", "d0", "h")} }

// draw chooses the call. If q has a lease, q.writes must hold the keys of that lease, and the call uses the lease.
func (q *request) draw() {
	name, root := cluster.OneOf(q.rand, "b", "d"), []string{"root", "admin"}
	switch kind := q.rand.Int63n(8); {
	case kind == 0:
		q.method, q.message = pb.KV_Put_FullMethodName, q.put()
	case kind <= 2:
		q.method, q.message = pb.KV_Txn_FullMethodName, q.txn()
	case kind == 3 && q.lease != 0:
		q.method, q.message = pb.Lease_LeaseRevoke_FullMethodName, &pb.LeaseRevokeRequest{ID: q.lease}
	case kind == 4 && q.lease != 0:
		q.method, q.message = pb.Lease_LeaseKeepAlive_FullMethodName, &pb.LeaseKeepAliveRequest{ID: q.lease}
	case kind == 5 && q.lease != 0:
		q.method, q.reads, q.writes = pb.Lease_LeaseTimeToLive_FullMethodName, q.writes, nil
		q.message = &pb.LeaseTimeToLiveRequest{ID: q.lease, Keys: true}
	case q.lease != 0: // both requests have the same fields
		q.method = cluster.OneOf(q.rand, lockpb.Lock_Lock_FullMethodName, electionpb.Election_Campaign_FullMethodName)
		q.message = &lockpb.LockRequest{Name: []byte(name), Lease: q.lease}
		q.reads, q.writes = []span{{name + "/", name + "0"}}, append(q.writes, span{name + "/", name + "0"})
	case kind == 3:
		q.method = cluster.OneOf(q.rand, pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName)
		q.message = q.get()
	case kind == 4:
		q.method, q.message = pb.KV_DeleteRange_FullMethodName, q.delete()
	case kind == 5:
		get := q.get()
		watch := &pb.WatchCreateRequest{Key: get.Key, RangeEnd: get.RangeEnd}
		q.method = pb.Watch_Watch_FullMethodName
		q.message = &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: watch}}
	default:
		other := cluster.OneOf(q.rand, []request{
			{method: pb.Lease_LeaseGrant_FullMethodName, message: &pb.LeaseGrantRequest{TTL: 3600}},
			{method: pb.Lease_LeaseLeases_FullMethodName, keyspace: "default", roles: clusterRoles[2:]},
			{method: pb.KV_Compact_FullMethodName, message: &pb.CompactionRequest{Revision: 1}, roles: root},
			{method: pb.Auth_UserList_FullMethodName, roles: root},
			{method: pb.Auth_RoleList_FullMethodName, roles: root},
			{method: clusterpb.Cluster_ListNodes_FullMethodName, roles: clusterRoles},
			{method: pb.Maintenance_Defragment_FullMethodName, roles: clusterRoles[1:]},
			{method: clusterpb.Users_ListUsers_FullMethodName, roles: clusterRoles[2:]},
		}...)
		q.method, q.message, q.keyspace, q.roles = other.method, other.message, other.keyspace, other.roles
	}
}

func (q *request) get() *pb.RangeRequest {
	s := drawSpan(q.rand)
	q.reads = append(q.reads, s)
	return &pb.RangeRequest{Key: []byte(s.key), RangeEnd: []byte(s.end)}
}

func (q *request) put() *pb.PutRequest {
	s := drawSingleKey(q.rand)
	return &pb.PutRequest{Key: []byte(s.key), Lease: q.lease, PrevKv: q.write(s)}
}

func (q *request) delete() *pb.DeleteRangeRequest {
	s := drawSpan(q.rand)
	return &pb.DeleteRangeRequest{Key: []byte(s.key), RangeEnd: []byte(s.end), PrevKv: q.write(s)}
}

// write records a write, and draws whether it sets prev_kv.
func (q *request) write(s span) (prevKV bool) {
	q.writes, prevKV = append(q.writes, s), cluster.OneIn(q.rand, 2)
	if prevKV {
		q.reads = append(q.reads, s)
	}
	return prevKV
}

// txn returns a transaction with at most one operation in each branch, so that no key is written twice.
func (q *request) txn() *pb.TxnRequest {
	txn := &pb.TxnRequest{}
	if cluster.OneIn(q.rand, 2) {
		get := q.get()
		txn.Compare = []*pb.Compare{{Key: get.Key, RangeEnd: get.RangeEnd}}
	}
	for _, branch := range cluster.Sample(q.rand, []*[]*pb.RequestOp{&txn.Success, &txn.Failure}, 1+q.rand.Int63n(2)) {
		switch kind := q.rand.Int63n(4); {
		case kind == 0:
			*branch = []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: q.txn()}}}
		case kind == 1 || q.lease != 0:
			*branch = []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: q.put()}}}
		case kind == 2:
			*branch = []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: q.delete()}}}
		default:
			*branch = []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: q.get()}}}
		}
	}
	return txn
}
