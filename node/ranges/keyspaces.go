package ranges

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/recovery"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Cluster is what Keyspaces needs from the cluster. Its methods return the errors of internal/base.
type Cluster interface {
	sysrecords.KV
	// CreateReplicas creates a node's replicas of initialRanges. RemoveReplica deletes a node's replica of a dropped
	// range. Both are idempotent.
	CreateReplicas(ctx context.Context, node base.NodeID, req *nodepb.CreateReplicasRequest) error
	RemoveReplica(ctx context.Context, node base.NodeID, d *metapb.RangeDescriptor) error
	// Descriptor returns the range that holds key, from a replica that has applied all committed entries.
	Descriptor(ctx context.Context, ks base.KeyspaceID, key []byte) (*metapb.RangeDescriptor, error)
	// CanSplit reports whether the ranges of a keyspace may split.
	CanSplit(ctx context.Context, ks base.KeyspaceID) (bool, error)
	// AwaitGeneration returns once a node's replica has durably applied a generation of a range.
	AwaitGeneration(ctx context.Context, node base.NodeID, id base.RangeID, generation base.Generation) error
	// Align returns once range d has voters on the same nodes as range neighbor, and no other replicas. It also returns
	// if the replicas of neighbor have moved.
	Align(ctx context.Context, d, neighbor *metapb.RangeDescriptor) error
}

// KeyspacesConfig configures Keyspaces.
type KeyspacesConfig struct {
	Cluster Cluster
	// Nodes returns the members that can hold a replica, with the preferred ones first. Running nodes are in up, and
	// the others in down.
	Nodes func(ctx context.Context) (up, down []*metapb.NodeRecord)
	// Health returns the latest report about the disks and storages of the nodes. It is optional.
	Health func() []*metapb.NodeHealth
	// ListUnclaimed returns the copies of a group that a node's storage holds without a claim.
	ListUnclaimed func(ctx context.Context, node base.NodeID, group string) ([]*clusterpb.FoundCopy, error)
	UnixMicros    func() int64
	// NamesFile keeps the IDs of all keyspace names, in case `sys` has no quorum when the node starts.
	NamesFile string
	Logger    *slog.Logger
}

// Keyspaces creates, finds and drops keyspaces, and splits and merges their ranges on request.
//
// The state is in `sys`: one record per keyspace, and two counters from which the ids of keyspaces and ranges are
// allocated. No id is used twice. Creating and dropping take several steps on several nodes. Each step is idempotent
// and the record holds the state, so repeating the request on any node resumes the work.
//
//   - Create: allocate an id; write the record (creating) with the first range's descriptor; create that range's
//     replicas on the listed nodes, each of which checks the record first; once a leader answers, mark the record
//     active.
//   - Drop: mark the record (dropping), so that the name no longer resolves; delete the replicas of each indexed range;
//     delete the index entries, then the record. A replica on a node that was down learns of the drop from the index
//     and the records, like any replica that was removed from its range. If its range still has a majority, it learns
//     of the drop from the keyspace's tombstone.
//
// Keyspaces caches names and has no other state, so all nodes can handle requests at the same time. It is safe for
// concurrent use.
type Keyspaces struct {
	cfg KeyspacesConfig

	splits atomic.Uint64 // requested splits since the node's start
	names  *nameCache
}

// NewKeyspaces returns a Keyspaces that knows the names in KeyspacesConfig.NamesFile.
func NewKeyspaces(cfg KeyspacesConfig) *Keyspaces {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	return &Keyspaces{cfg: cfg, names: openNameCache(cfg.NamesFile, cfg.Logger)}
}

// Create creates a keyspace, and returns when it is usable. It resumes an earlier attempt with the same name. A dry run
// returns no record.
func (m *Keyspaces) Create(ctx context.Context, req *clusterpb.CreateKeyspaceRequest) (*metapb.KeyspaceRecord, error) {
	if err := checkCreate(req); err != nil {
		return nil, err
	}
	rec, err := m.findOrCreate(ctx, req)
	if err != nil || req.DryRun {
		return nil, err
	}
	if req.Rediscover {
		return rec.KeyspaceRecord, nil
	}
	return m.activate(ctx, rec)
}

// activate creates the ranges of a keyspace that is being created, and then marks it as active.
func (m *Keyspaces) activate(ctx context.Context, rec *storedKeyspace) (_ *metapb.KeyspaceRecord, err error) {
	active := proto.CloneOf(rec.KeyspaceRecord)
	active.State, active.Rediscovery = metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE, nil
	written := false
	if err = m.createRanges(ctx, rec.KeyspaceRecord); err == nil {
		written, err = m.write(ctx, rec.Name, rec.revision, active)
	}
	if !written {
		// Another request may have finished or dropped the keyspace, after which nodes refuse to create replicas.
		switch current, readErr := m.read(ctx, rec.Name); {
		case readErr != nil || current != nil && current.revision == rec.revision:
			return nil, cmp.Or(err, readErr)
		case current == nil || current.KeyspaceId != active.KeyspaceId || current.State != active.State:
			return nil, status.Errorf(codes.Aborted, "keyspace %s was dropped during its creation", rec.Name)
		}
	}
	m.cfg.Logger.Info("keyspace created",
		"name", rec.Name, "id", base.KeyspaceID(active.KeyspaceId), "range", active.First.RangeId)
	return active, nil
}

// createRanges creates the first ranges of a keyspace, and waits until they are usable.
//
// A node that hears from a leader before it has created its replica needs a snapshot. Hundreds of those would make it
// late for every further batch. So if there are several batches, each one campaigns only when all nodes have it.
func (m *Keyspaces) createRanges(ctx context.Context, rec *metapb.KeyspaceRecord) error {
	for first := 0; first < rangeCount(rec); first += createBatch {
		if rangeCount(rec) > createBatch {
			followers := &nodepb.CreateReplicasRequest{Keyspace: rec, FirstShard: uint32(first), AsFollowers: true}
			if err := m.placeReplicas(ctx, followers); err != nil {
				return err
			}
		}
		candidates := &nodepb.CreateReplicasRequest{Keyspace: rec, FirstShard: uint32(first)}
		if err := m.placeReplicas(ctx, candidates); err != nil {
			return err
		}
		if err := m.awaitRanges(ctx, rec, first); err != nil {
			return err
		}
	}
	return nil
}

func checkCreate(req *clusterpb.CreateKeyspaceRequest) error {
	if err := sysrecords.CheckKeyspaceName(req.Name); err != nil {
		return err
	}
	if req.Rediscover && req.ShardGroup == nil {
		return status.Error(codes.InvalidArgument, "only a shard group can be rediscovered")
	}
	p := &metapb.PolicyRecord{KeyspaceId: base.FirstFreeID, Placement: req.Placement}
	if req.ShardGroup != nil {
		if err := checkGroup(req); err != nil {
			return err
		}
		p.KeyspaceId, p.ShardGroup = uint64(base.KeyspaceID(base.FirstFreeID).AsManaged()), req.Name
	}
	if req.Placement == nil {
		return nil
	}
	return cmp.Or(policy.Check(p), policy.CheckGroup(req.Placement, req.ShardGroup))
}

// findOrCreate returns the record of a keyspace that is being created. It writes the record if there is none.
func (m *Keyspaces) findOrCreate(ctx context.Context, req *clusterpb.CreateKeyspaceRequest) (*storedKeyspace, error) {
	for {
		rec, err := m.read(ctx, req.Name)
		if err != nil {
			return nil, err
		}
		if rec == nil && req.ShardGroup == nil {
			if err := m.checkNameFree(ctx, req.Name); err != nil {
				return nil, err
			}
		}
		if rec == nil {
			if err := m.checkNoSurvivors(ctx, req); err != nil {
				return nil, err
			}
		}
		switch {
		case rec == nil && req.DryRun:
			_, err := m.awaitLayout(ctx, req)
			return nil, err
		case rec == nil:
		case rec.State == metapb.KeyspaceState_KEYSPACE_STATE_DROPPING:
			return nil, status.Errorf(codes.FailedPrecondition,
				"keyspace %s is being dropped: wait for the end, or run cairn keyspace drop %[1]s again", req.Name)
		case rec.Rediscovery != nil && !req.Rediscover:
			return nil, status.Errorf(codes.FailedPrecondition,
				"shard group %s waits for its copies: run cairn shard-group rediscover %[1]s", req.Name)
		case rec.Rediscovery != nil, rec.State == metapb.KeyspaceState_KEYSPACE_STATE_CREATING && !req.Rediscover:
			return rec, m.checkResume(ctx, rec.KeyspaceRecord, req)
		default:
			return nil, status.Errorf(codes.AlreadyExists,
				"keyspace %s already exists: list keyspaces with cairn keyspace ls", req.Name)
		}
		if rec, err = m.newRecord(ctx, req); err != nil {
			return nil, err
		}
		var t sysrecords.Txn
		t.IfAbsent(sysrecords.KeyspaceKey(req.Name))
		t.PutMessage(sysrecords.KeyspaceKey(req.Name), rec.KeyspaceRecord)
		if req.Placement != nil || req.ShardGroup != nil {
			p := &metapb.PolicyRecord{KeyspaceId: rec.KeyspaceId, Generation: 1, Placement: req.Placement}
			if req.ShardGroup != nil {
				p.ShardGroup, p.Dataless = req.Name, req.ShardGroup.Dataless
			}
			t.PutMessage(sysrecords.PolicyKey(base.KeyspaceID(rec.KeyspaceId)), p)
		}
		if g := req.ShardGroup; desc.PartitionedGroup(g) {
			t.PutCounter(sysrecords.ShardCounterKey(base.KeyspaceID(rec.KeyspaceId)), uint64(g.Shards-1))
		}
		if _, err := t.Commit(ctx, m.cfg.Cluster); err != nil {
			return nil, err
		}
	}
}

// checkNameFree returns an error while a dropped keyspace with this name may still serve (see reserveName).
func (m *Keyspaces) checkNameFree(ctx context.Context, name string) error {
	reserved, err := sysrecords.IsNameReserved(ctx, m.cfg.Cluster, name)
	if err != nil || !reserved {
		return err
	}
	return status.Errorf(codes.FailedPrecondition,
		"the dropped keyspace %s may still serve on nodes that missed the drop: choose another name, "+
			"or start or remove all nodes that are down (see cairn node ls), and try again after %s",
		name, 2*OrphanAfter)
}

// checkResume returns an error unless a request has the settings of the keyspace that is being created.
func (m *Keyspaces) checkResume(
	ctx context.Context, rec *metapb.KeyspaceRecord, req *clusterpb.CreateKeyspaceRequest,
) error {
	kv, err := sysrecords.Get(ctx, m.cfg.Cluster, sysrecords.PolicyKey(base.KeyspaceID(rec.KeyspaceId)))
	if err != nil {
		return err
	}
	p := &metapb.PolicyRecord{}
	if err := sysrecords.Decode(kv, p); err != nil {
		return err
	}
	if rec.Single == req.Single && proto.Equal(p.Placement, req.Placement) &&
		proto.Equal(groupSettings(rec.ShardGroup, p.Placement), groupSettings(req.ShardGroup, req.Placement)) {
		return nil
	}
	command := "keyspace"
	if rec.ShardGroup != nil {
		command = "shard-group"
	}
	return status.Errorf(codes.AlreadyExists,
		"%s is being created with other settings: repeat the first command, or drop it first with cairn %s drop %[1]s",
		rec.Name, command)
}

// newRecord returns the record of a new keyspace.
func (m *Keyspaces) newRecord(ctx context.Context, req *clusterpb.CreateKeyspaceRequest) (*storedKeyspace, error) {
	l, err := m.awaitLayout(ctx, req)
	if err != nil {
		return nil, err
	}
	assert.Debug(l.copies > 0 && l.copies <= len(l.sets[0]), "a new keyspace has too few nodes for its copies")
	number, err := m.allocateIDs(ctx, sysrecords.KeyspaceCounterKey(), 1)
	if err != nil {
		return nil, err
	}
	id := base.KeyspaceID(number)
	rec := &metapb.KeyspaceRecord{
		Name:              req.Name,
		Single:            req.Single,
		State:             metapb.KeyspaceState_KEYSPACE_STATE_CREATING,
		CreatedUnixMicros: m.cfg.UnixMicros(),
	}
	ranges := uint64(1)
	switch {
	case req.Single:
		id = id.AsSingle()
	case req.ShardGroup != nil:
		id, ranges = id.AsManaged(), uint64(req.ShardGroup.Shards)
		rec.ShardGroup = groupSettings(req.ShardGroup, req.Placement)
		for _, nodes := range l.sets {
			set := &metapb.ReplicaSet{}
			for _, n := range nodes {
				set.Nodes = append(set.Nodes, uint64(n))
			}
			rec.ShardGroup.FirstSets = append(rec.ShardGroup.FirstSets, set)
		}
	}
	rec.KeyspaceId = uint64(id)
	rangeID, err := m.allocateIDs(ctx, sysrecords.RangeCounterKey(), ranges)
	if err != nil {
		return nil, err
	}
	rec.First = &metapb.RangeDescriptor{
		RangeId:       rangeID,
		KeyspaceId:    uint64(id),
		Generation:    1,
		NextReplicaId: uint64(l.copies + 1),
	}
	if req.ShardGroup != nil { // initialRanges adds the other settings of the group
		rec.First.Shard = &metapb.ShardSettings{MinCopies: req.Placement.GetMinCopies(), GroupId: newGroupID(id)}
	}
	for i, n := range l.sets[0][:l.copies] {
		rec.First.Replicas = append(rec.First.Replicas, &metapb.Replica{
			ReplicaId: uint64(i + 1),
			NodeId:    uint64(n),
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	if req.Rediscover {
		recovery.AwaitRediscovery(rec)
	}
	return &storedKeyspace{KeyspaceRecord: rec}, nil
}

func rangeCount(rec *metapb.KeyspaceRecord) int { return max(1, reshard.InitialShards(rec)) }

// rangesOf returns the number of ranges with which a keyspace starts. g is nil unless the keyspace is a shard group.
func rangesOf(g *metapb.ShardGroup) int { return max(1, int(g.GetShards())) }

// awaitRanges returns when the initialRanges have a leader and are indexed.
func (m *Keyspaces) awaitRanges(ctx context.Context, rec *metapb.KeyspaceRecord, first int) error {
	ks := base.KeyspaceID(rec.KeyspaceId)
	if rec.ShardGroup == nil {
		// A successful read proves that the range has a leader and is indexed.
		_, err := m.cfg.Cluster.Range(ctx, ks, &pb.RangeRequest{Key: []byte{0}, KeysOnly: true})
		return err
	}
	page := initialRanges(rec, first)
	start, end := route.DescriptorKey(page[0]), append(route.DescriptorKey(page[len(page)-1]), 0)
	for {
		resp, err := m.cfg.Cluster.Range(ctx, base.KeyspaceMeta, &pb.RangeRequest{
			Key:       start,
			RangeEnd:  end,
			CountOnly: true,
		})
		if err != nil || resp.Count >= int64(len(page)) {
			return err
		}
		if err := pause(ctx); err != nil {
			return err
		}
	}
}

// pause waits for base.RetryMin. It returns an error if ctx ends first.
func pause(ctx context.Context) error {
	again := time.NewTimer(base.RetryMin)
	defer again.Stop()
	select {
	case <-again.C:
		return nil
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}
}

// inParallel calls f in parallel, and returns the results in the order of the nodes.
func inParallel(nodes []base.NodeID, f func(base.NodeID) error) []error {
	results := make([]error, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() { results[i] = f(n) })
	}
	wg.Wait()
	return results
}

// CheckCreating returns an error unless rec is the record of a keyspace that is being created. The check prevents a
// delayed request from creating a replica of a keyspace that was dropped meanwhile.
func (m *Keyspaces) CheckCreating(ctx context.Context, rec *metapb.KeyspaceRecord) error {
	current, err := m.read(ctx, rec.GetName())
	if err != nil {
		return err
	}
	if current == nil || current.State != metapb.KeyspaceState_KEYSPACE_STATE_CREATING ||
		!proto.Equal(current.KeyspaceRecord, rec) {
		return status.Errorf(codes.FailedPrecondition, "keyspace %s is not in creation", rec.GetName())
	}
	return nil
}
