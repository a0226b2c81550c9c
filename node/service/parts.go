package service

import (
	"context"
	"io"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/console"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/node/lease"
	"github.com/cairndb/cairn/node/operations"
	"github.com/cairndb/cairn/node/routefeed"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/watch"
)

// Parts are the parts of a node that serve requests once it is a member of a cluster. Each interface lists what the
// services use of one part; tests have fakes. Errors are those of internal/base, or gRPC statuses; all of them are
// converted in errors.go.
type Parts struct {
	Router      Router
	Leases      Leases
	Watches     Watches
	Keyspaces   Keyspaces
	Members     Members
	Users       Users
	Maintenance Maintenance
	Operations  *operations.Manager
	Store       Store
	Shards      Shards
	Routes      *routefeed.Feeds
	Events      *events.Log
	Delivery    Delivery
	Inspector   *inspect.Inspector
	Console     *console.Console
	// SyncVault makes the nodes of a group read its secrets and its CA again. It may be nil.
	SyncVault func(_ context.Context, group string)
	// Warnings are the sources of the warnings in the node's status. They must not block.
	Warnings []func() []*clusterpb.Warning
	// RoundTrip returns the usual round trip to other nodes. It may be nil.
	RoundTrip func() time.Duration
	// Distance is like RoundTrip, but leaves out queues and late answers. It may be nil.
	Distance func() time.Duration
	// Bundle calls add for each file of a debug bundle that only the node itself can produce. It omits records older
	// than since, which is in Unix microseconds.
	Bundle func(since int64, add func(name string, data []byte) error) error
}

// Router brings requests to the ranges that serve them. router.Router implements it.
type Router interface {
	Write(ctx context.Context, ks base.KeyspaceID, key []byte, cmd *kvpb.Command) (proto.Message, error)
	Range(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error)
	Page(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (resp *pb.RangeResponse, next []byte, err error)
	ReadTxn(ctx context.Context, ks base.KeyspaceID, req *pb.TxnRequest) (*pb.TxnResponse, error)
	Compact(ctx context.Context, ks base.KeyspaceID, req *pb.CompactionRequest) (*pb.CompactionResponse, error)
	Where(ks base.KeyspaceID, key []byte) router.Location
	ReachesQuorum(ks base.KeyspaceID, key []byte) bool
	Term(base.KeyspaceID) uint64
}

// Leases operates on client leases, wherever they are stored (docs/design/client-leases.md). lease.Leases implements
// it.
type Leases interface {
	Grant(ctx context.Context, ks base.KeyspaceID, id, ttl int64) (*kvpb.LeaseGrantResponse, error)
	Revoke(ctx context.Context, ks base.KeyspaceID, id int64, writable *kvpb.LeaseSpans) (revision int64, err error)
	KeepAlive(
		ctx context.Context, ks base.KeyspaceID, ids []int64, onResult func(at int, k lease.KeepAliveResult) error,
	) error
	AwaitEnd(ctx context.Context, ks base.KeyspaceID, id int64) (lease.KeepAliveResult, error)
	TimeToLive(ctx context.Context, ks base.KeyspaceID, id int64) (*kvpb.QueryLeasesResponse, error)
	Keys(ctx context.Context, ks base.KeyspaceID, l *kvpb.LeaseRecord) ([][]byte, error)
	List(ctx context.Context, ks base.KeyspaceID) (ids []int64, revision int64, err error)
	WriteAttached(ctx context.Context, ks base.KeyspaceID, key []byte, cmd *kvpb.Command) (proto.Message, error)
}

// Watches runs the watches of clients. watch.Watches implements it.
type Watches interface {
	Open(watch.Sink) (watch.Stream, error)
}

// Keyspaces manages keyspaces and their ranges. ranges.Keyspaces implements it.
type Keyspaces interface {
	Find(ctx context.Context, name string) (base.KeyspaceID, error)
	Create(ctx context.Context, req *clusterpb.CreateKeyspaceRequest) (*metapb.KeyspaceRecord, error)
	Rediscover(context.Context, *clusterpb.RediscoverRequest) (*clusterpb.RediscoverResponse, error)
	Drop(ctx context.Context, name string) (ranges int, err error)
	List(ctx context.Context) ([]*metapb.KeyspaceRecord, error)
	Convert(ctx context.Context, name string, to metapb.Conversion) error
	Conversions(ctx context.Context, created []*metapb.KeyspaceRecord) (map[string]metapb.Conversion, error)
	Ranges(ctx context.Context, name string) ([]*clusterpb.IndexedRange, error)
	Split(ctx context.Context, name string, key []byte, dryRun bool) (left, right *metapb.RangeDescriptor, err error)
	PromoteShard(context.Context, *metapb.RangeDescriptor, *clusterpb.CopyStatus) (*metapb.RangeDescriptor, error)
	RecoverMembers(
		ctx context.Context, d *metapb.RangeDescriptor, survivor base.NodeID, isEmpty bool,
	) (*metapb.RangeDescriptor, error)
	ChangeShard(ctx context.Context, req *clusterpb.ChangeShardRequest) (*metapb.RangeDescriptor, error)
	Merge(ctx context.Context, name string, key []byte, dryRun bool) (*metapb.RangeDescriptor, error)
}

// Members knows the nodes of the cluster, and admits others. membership.Members implements it.
type Members interface {
	Nodes() []*metapb.NodeRecord
	Health() (nodes []*metapb.NodeHealth, by base.NodeID, age time.Duration)
	// WantAllHealth makes Health include the nodes without a problem, and waits at most the given time for such a
	// report.
	WantAllHealth(wait time.Duration)
	Join(context.Context, *clusterpb.JoinRequest) (*clusterpb.JoinResponse, error)
	Announce(context.Context, *clusterpb.AnnounceRequest) (*clusterpb.AnnounceResponse, error)
	// CheckServing returns why clients must not be served now, or nil. AwaitService waits until it returns nil, or ctx
	// ends.
	CheckServing() error
	AwaitService(context.Context) error
	// IsFounding reports whether the node has just created its cluster, and does not serve until the first ranges are
	// replicated to another node.
	IsFounding() bool
	// IsProvisional reports whether the node serves although `sys` has not recorded its start.
	IsProvisional() bool
}

// Users keeps the users and roles of keyspaces, and those of the cluster. authz.Store implements it.
type Users interface {
	Await(context.Context, *authz.Call) error
	Realm(context.Context, base.KeyspaceID) (authz.Realm, error)
	Realms(context.Context) ([]*clusterpb.Realm, error)
	Change(ctx context.Context, ks base.KeyspaceID, edit func(authz.Realm) error) error
	DeleteDroppedRealms(context.Context) error
}

// Maintenance limits the size of the store and reads whole keyspaces. maintenance.Maintenance implements it.
type Maintenance interface {
	Admit(ctx context.Context, addsData bool) error
	Alarm(ctx context.Context, req *pb.AlarmRequest) ([]*pb.AlarmMember, error)
	Raised() []*pb.AlarmMember
	Quota() int64
	KeyspacesAheadOfClock() []*clusterpb.KeyspaceAhead
	Defragment(ctx context.Context, ks base.KeyspaceID) error
	HashKV(ctx context.Context, ks base.KeyspaceID, revision int64) (*pb.HashKVResponse, error)
	Check(
		ctx context.Context,
		req *clusterpb.CheckRequest,
		status func(context.Context) *clusterpb.StatusResponse,
		send func(*clusterpb.CheckResponse) error,
	) error
	Snapshot(ctx context.Context, w io.Writer) error
	SaveCluster(ctx context.Context, recipients []string, w io.Writer) error
	SnapshotLocal(ctx context.Context, w io.Writer) error
	Survey(ctx context.Context) (*clusterpb.Survey, error)
}

// Store reports on this node's store.
type Store interface {
	LocalReplicas(ctx context.Context, only base.RangeID) ([]*clusterpb.ReplicaStatus, error)
	SupportEntries() []*clusterpb.SupportEntry
	Metrics() *clusterpb.StoreMetrics
	// DiskUsage returns the size of the store on disk, and an estimate of how much of it is live data, in bytes.
	DiskUsage() (total, live int64)
}

// Shards reports on this node's copies of shards. shards.Shards implements it.
type Shards interface {
	SurveyCopies(context.Context, *clusterpb.Survey)
	Inspect(context.Context, *clusterpb.ListShardsRequest) ([]*clusterpb.AgentStatus, []*clusterpb.ShardStatus)
	Copying() []*clusterpb.ShardCopying
	RecentLoad(*clusterpb.LoadQuery) []*clusterpb.LoadBand
	RequestBackup(
		context.Context, *clusterpb.ShardStatus, *clusterpb.BackUpShardRequest,
	) (*clusterpb.BackUpShardResponse, error)
	RequestReshard(_ context.Context, _ []*clusterpb.ShardStatus, key []byte, dryRun bool) (*clusterpb.Reshard, error)
	AwaitReshard(context.Context, *clusterpb.Reshard) (*clusterpb.Reshard, error)
	ShardAt(ctx context.Context, keyspace uint64, key []byte) (*metapb.RangeDescriptor, error)
	FindBackups(context.Context, *clusterpb.ShardStatus) ([]*metapb.ShardBackup, error)
	RequestRebuild(_ context.Context, _ *clusterpb.ShardStatus, _ base.NodeID, dryRun bool) error
	FindKept(_ context.Context, group string, _ ...base.NodeID) *clusterpb.ListKeptResponse
	RequestDeletion(context.Context, *clusterpb.DeleteKeptRequest) (*clusterpb.Kept, error)
	Own(context.Context, *clusterpb.OwnRequest) (*clusterpb.OwnResponse, error)
}

// Delivery has the settings of this node. configsync.Delivery implements it.
type Delivery interface {
	Report() *metapb.NodeReport
	Watch(ctx context.Context, document, group string, send func(*clusterpb.WatchConfigResponse) error) error
}

// Bootstrap is what a node serves before it is a member. membership.Joiner implements it, together with the node.
type Bootstrap interface {
	// Identity identifies this node. ClusterID is 0 before it has joined a cluster.
	Identity() Identity
	Init(context.Context) (*clusterpb.InitResponse, error)
	Consent(context.Context, *clusterpb.ConsentRequest) (*clusterpb.ConsentResponse, error)
	// NotMember returns why the node is not a member yet. If the node waits for cairn init, the error is
	// membership.ErrNotInitialised, and requests fail at once instead of waiting for the node to join.
	NotMember() error
}

// Identity identifies a node.
type Identity struct {
	ClusterID   uint64
	NodeID      base.NodeID
	StoreUUID   []byte
	Address     string // advertised
	Version     string
	Incarnation base.Incarnation
	StartID     uint64 // random, for each start
}
