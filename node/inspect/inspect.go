// Package inspect finds out the state of the whole cluster. It asks the nodes, the schedulers and `sys`, and
// assembles one diagnosis.Cluster, from which meta/diagnosis derives the problems.
//
// The caller says how much to read. Nothing here needs a quorum, and an inspection never fails: its result says what
// could not be read.
package inspect

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Config configures an Inspector. All fields are required.
type Config struct {
	ClusterID uint64
	Self      Self
	Members   Members
	Router    Router
	// Dial connects to another node.
	Dial membership.Dialer
	// Verdicts asks the schedulers for their verdicts. See AskSchedulers.
	Verdicts func(context.Context) (*kvpb.Verdicts, error)
	// RoundTrip returns the usual round trip to other nodes.
	RoundTrip func() time.Duration
	// UnixMicros reads the wall clock.
	UnixMicros func() int64
	// Timeout limits the wait for a node's response to a status request, and Fanout the nodes that are asked at once.
	Timeout time.Duration
	Fanout  int
	Logger  *slog.Logger
}

// Self answers for this node, without an RPC.
type Self interface {
	OwnRecord() *metapb.NodeRecord
	NodeStatus(context.Context, *clusterpb.NodeStatusRequest) (*clusterpb.NodeStatusResponse, error)
}

// Members knows the nodes of the cluster. membership.Members implements it.
type Members interface {
	Nodes() []*metapb.NodeRecord
	Health() (nodes []*metapb.NodeHealth, by base.NodeID, age time.Duration)
	WantAllHealth(wait time.Duration)
}

// Router reads Cairn's own keyspaces. router.Router implements it.
type Router interface {
	sysrecords.Reader
	Page(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (resp *pb.RangeResponse, next []byte, err error)
	Where(ks base.KeyspaceID, key []byte) router.Location
}

// Request says how much an inspection reads. The zero value costs one small request to each node.
type Request struct {
	// Ranges adds the ranges to the status. A node that cannot list its replicas then counts as unreachable.
	Ranges bool
	// ShardGroups adds the shard groups to the status.
	ShardGroups bool
	// Problems adds the diagnosis to the status. It implies ShardGroups, and reads the records.
	Problems bool

	// Replicas fills Cluster.Ranges. Unlike Ranges, it does not change which nodes count as reachable.
	Replicas bool
	// Shards is the number of each group's shards whose copies are returned in Result.Databases.
	Shards uint32
	// Events selects the events that are returned in Result.Nodes. It may be nil.
	Events *clusterpb.ListEventsRequest
	// Records saves reading the records, if the caller has just done so. It may be nil.
	Records *diagnosis.Records
}

// Result is the outcome of an inspection.
type Result struct {
	Cluster diagnosis.Cluster
	// Nodes has the answers of the nodes about themselves, and Databases those about their agents and copies.
	Nodes, Databases []Answer
}

// Inspector inspects the cluster from one node. It has no state, and is safe for concurrent use.
type Inspector struct{ cfg Config }

// New returns an inspector.
func New(cfg Config) *Inspector { return &Inspector{cfg} }

// Inspect requests the status of all nodes in parallel, each with a time-out, and merges the responses. The result is
// not a consistent snapshot. It lists unreachable nodes as such.
func (in *Inspector) Inspect(ctx context.Context, req Request) *Result {
	r := &Result{}
	var reading sync.WaitGroup
	if req.Problems {
		req.ShardGroups = true
		req.Shards = max(req.Shards, inspectedShards)
		req.Replicas = req.Replicas || diagnosis.SchedulersInDoubt(in.Members())
		reading.Go(func() {
			in.cfg.Members.WantAllHealth(base.HeartbeatTimeout)
			r.Cluster.Members = in.Members()
			in.readVerdicts(ctx, req, &r.Cluster)
		})
	}
	in.collectStatus(ctx, req, r)
	reading.Wait()
	if c := &r.Cluster; req.Problems {
		if c.Verdicts == nil || diagnosis.ReliesOnSilentNode(c.Verdicts, c.Status) {
			in.judgeReplicas(ctx, req, c)
		}
		c.Status.Diagnosis = &clusterpb.Diagnosis{
			Problems:    diagnosis.Problems(c),
			Promises:    diagnosis.Promises(c),
			Maintenance: diagnosis.Maintenance(c, in.cfg.UnixMicros()),
		}
	}
	return r
}

// collectStatus fills in the parts of a result that come from the nodes.
func (in *Inspector) collectStatus(ctx context.Context, req Request, r *Result) {
	var (
		reading   sync.WaitGroup
		names     map[uint64]string
		groups    []*metapb.KeyspaceRecord
		groupsErr error
		replicas  []Answer
	)
	// Databases and replicas get separate requests, which may time out although the node works: a database may hang,
	// and a large cluster has many replicas.
	questions := []question{
		{&clusterpb.NodeStatusRequest{Ranges: req.Ranges, Ahead: true, Events: req.Events}, &r.Nodes},
	}
	if req.ShardGroups && in.hasAgents() {
		shards := &clusterpb.ListShardsRequest{Limit: req.Shards}
		questions = append(questions, question{&clusterpb.NodeStatusRequest{Shards: shards}, &r.Databases})
		reading.Go(func() { groups, groupsErr = in.ShardGroups(ctx) })
	}
	if req.Ranges {
		reading.Go(func() { names = in.keyspaceNames(ctx) })
	} else if req.Replicas {
		questions = append(questions, question{&clusterpb.NodeStatusRequest{Ranges: true}, &replicas})
	}
	start := time.Now()
	in.askAll(ctx, questions...)
	r.Cluster.StatusDuration = time.Since(start)
	reading.Wait()

	status := merge(in.cfg.ClusterID, r.Nodes)
	if !req.Ranges && len(status.Ahead) > 0 {
		names = in.keyspaceNames(ctx)
	}
	nameKeyspaces(status, names)
	for _, group := range groups {
		status.ShardGroups = append(status.ShardGroups, in.GroupStatus(ctx, group, r.Databases))
	}
	if groupsErr != nil {
		in.warnOfUnreadGroups(status, groupsErr)
	}
	r.Cluster.Status = status
	r.Cluster.Ranges = status.Ranges
	if replicas != nil {
		r.Cluster.Ranges = merge(in.cfg.ClusterID, replicas).Ranges
	}
}

// keyspaceNames returns the keyspace names by id. Reading them needs a quorum of `sys`; without it, a status shows ids.
func (in *Inspector) keyspaceNames(ctx context.Context) map[uint64]string {
	ctx, cancel := context.WithTimeout(ctx, in.cfg.Timeout)
	defer cancel()
	records, err := sysrecords.Keyspaces(ctx, in.cfg.Router)
	if err != nil {
		in.cfg.Logger.Debug("cannot read keyspace names", "error", err)
	}
	names := make(map[uint64]string, len(records))
	for _, r := range records {
		names[r.KeyspaceId] = r.Name
	}
	return names
}

func nameKeyspaces(status *clusterpb.StatusResponse, names map[uint64]string) {
	for _, a := range status.Ahead {
		a.Keyspace = cmp.Or(names[a.KeyspaceId], base.KeyspaceID(a.KeyspaceId).String())
	}
	for _, r := range status.Ranges {
		r.Keyspace = cmp.Or(names[r.Descriptor_.GetKeyspaceId()], r.Descriptor_.GetShard().GetGroup(), r.Keyspace)
	}
}

// warnOfUnreadGroups adds a warning to this node's entry, so that a caller without a diagnosis also learns why the
// status lacks the groups.
func (in *Inspector) warnOfUnreadGroups(status *clusterpb.StatusResponse, err error) {
	self := in.cfg.Self.OwnRecord().NodeId
	for _, n := range status.Nodes {
		if n.Node.NodeId == self {
			n.Warnings = append(n.Warnings, &clusterpb.Warning{
				Kind:  base.WarningUnchecked,
				Cause: "it cannot read the shard groups, so the databases were not checked: " + err.Error(),
				Next:  "ask another node with --host",
			})
		}
	}
}
