package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	mvcc "go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// This file translates the requests of workloads into transactions of shardkv. Offsets in a shard's log serve as
// revisions, so all checkers apply.

// Workloads returns the names of the workloads that can run on the database.
func (d Database) Workloads() []string {
	return []string{"spread", "spread-append", "spread-bank"}
}

const (
	// One request in staleOneIn is first sent to a random copy. If all clients followed the current shard map, none
	// would notice a former leader that still serves.
	staleOneIn = 8
	// staleTimeout limits such an attempt at a random copy of shardkv, because the copy may be unreachable.
	staleTimeout = 50 * time.Millisecond
)

// DatabaseClient runs transactions on the shards of shardkv. After an error other than shardkv.ErrUnknown, the
// transaction has had no effect.
type DatabaseClient struct {
	current *shardkv.Client
	stale   *shardkv.Client // uses staleRoutes
	buckets bool
}

// NewShardkvClient returns an additional client of the group, which the caller must close.
func (g *ShardGroup) NewShardkvClient() DatabaseClient {
	stale := &staleRoutes{ShardMap: g.Routes}
	return DatabaseClient{shardkv.NewClient(g.Routes), shardkv.NewClient(stale), g.splits.CutsDatabase()}
}

// Do runs a transaction on the leader, and retries until ctx ends.
func (c DatabaseClient) Do(ctx context.Context, id shard.ID, txn *kvpb.Txn) (*kvpb.Result, error) {
	if c.buckets {
		return doInBucket(ctx, c.current, id, txn)
	}
	return c.current.Do(ctx, id, txn)
}

// DoStale tries a transaction briefly on a random copy, as a client with an old route would. It refuses writes:
// with the short timeout, too many would have an unknown outcome.
func (c DatabaseClient) DoStale(ctx context.Context, id shard.ID, txn *kvpb.Txn) (*kvpb.Result, error) {
	if len(txn.Puts)+len(txn.Deletes) > 0 {
		return nil, errNoConnection
	}
	ctx, cancel := context.WithTimeout(ctx, staleTimeout)
	defer cancel()
	if c.buckets {
		return doInBucket(ctx, c.stale, id, txn)
	}
	return c.stale.Do(ctx, id, txn)
}

// Close closes the connections.
func (c DatabaseClient) Close() {
	c.current.Close()
	c.stale.Close()
}

// staleRoutes is an outdated map: it names a random copy as the leader.
type staleRoutes struct{ *goclient.ShardMap }

// Route implements client.Routes.
func (m *staleRoutes) Route(id shard.ID) goclient.ShardRoute {
	return withRandomLeader(m.ShardMap.Route(id))
}

// At implements client.Routes.
func (m *staleRoutes) At(point string) goclient.ShardRoute {
	return withRandomLeader(m.ShardMap.At(point))
}

func withRandomLeader(r goclient.ShardRoute) goclient.ShardRoute {
	if len(r.Copies) > 0 {
		r.Epoch, r.Leader = 1, r.Copies[rand.IntN(len(r.Copies))]
	}
	return r
}

// Call executes a request on the shard of a key.
func (g *ShardGroup) Call(ctx context.Context, key []byte, req proto.Message) (proto.Message, error) {
	ctx, cancel := g.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	id, txn := goclient.ShardOf(string(key), len(g.Shards)), &kvpb.Txn{}
	translate(txn, req)
	var result *kvpb.Result
	err := errNoConnection
	if rand.IntN(staleOneIn) == 0 {
		result, err = g.KV.DoStale(ctx, id, txn)
	}
	if err != nil && (IsReadOnly(req) || !errors.Is(err, shardkv.ErrUnknown)) {
		result, err = g.KV.Do(ctx, id, txn)
	}
	switch {
	case errors.Is(err, shardkv.ErrUnknown):
		return nil, status.Error(codes.Unknown, err.Error())
	case err != nil:
		return nil, status.Error(codes.Aborted, err.Error()) // hadNoEffect treats Aborted as a definite failure
	}
	return response(req, result), nil
}

// translate adds an etcd request to a shardkv transaction. It supports only the transactions that Database.Workloads
// send: puts in the success branch, and one read in the failure branch.
func translate(txn *kvpb.Txn, req proto.Message) {
	switch r := req.(type) {
	case *pb.RangeRequest:
		txn.ReadFrom, txn.ReadTo = r.Key, r.RangeEnd
		if len(r.RangeEnd) == 0 {
			txn.ReadTo = append(slices.Clone(r.Key), 0)
		}
	case *pb.PutRequest:
		txn.Puts = append(txn.Puts, &kvpb.Item{Key: r.Key, Value: r.Value})
	case *pb.DeleteRangeRequest:
		txn.Deletes = append(txn.Deletes, r.Key)
	case *pb.TxnRequest:
		for _, c := range r.Compare {
			txn.Conditions = append(txn.Conditions, &kvpb.Item{
				Key:      c.Key,
				Value:    c.GetValue(),
				Modified: uint64(c.GetModRevision()),
			})
		}
		for _, op := range r.Success {
			translate(txn, op.GetRequestPut())
		}
		for _, op := range r.Failure {
			translate(txn, op.GetRequestRange())
		}
	}
}

func response(req proto.Message, result *kvpb.Result) proto.Message {
	header := &pb.ResponseHeader{Revision: int64(result.Offset), RaftTerm: result.Epoch}
	read := &pb.RangeResponse{Header: header, Count: int64(len(result.Items))}
	for _, item := range result.Items {
		read.Kvs = append(read.Kvs, keyValue(item))
	}
	switch r := req.(type) {
	case *pb.PutRequest:
		return &pb.PutResponse{Header: header}
	case *pb.DeleteRangeRequest:
		return &pb.DeleteRangeResponse{Header: header, Deleted: result.Deleted}
	case *pb.TxnRequest:
		op, n := &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: read}}, len(r.Failure)
		if result.Succeeded {
			op.Response, n = &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{Header: header}}, len(r.Success)
		}
		return &pb.TxnResponse{
			Header:    header,
			Succeeded: result.Succeeded,
			Responses: slices.Repeat([]*pb.ResponseOp{op}, n),
		}
	}
	return read
}

func keyValue(i *kvpb.Item) *mvcc.KeyValue {
	return &mvcc.KeyValue{
		Key:            i.Key,
		Value:          i.Value,
		CreateRevision: int64(i.Created),
		ModRevision:    int64(i.Modified),
		Version:        int64(i.Version),
	}
}

// Read reads the keys below a prefix from the leaders of all shards.
func (g *ShardGroup) Read(ctx context.Context, prefix string) (*Snapshot, error) {
	out := &Snapshot{Keys: make(map[string]uint64)}
	for _, id := range g.Shards {
		result, err := g.KV.Do(ctx, id, &kvpb.Txn{ReadFrom: []byte(prefix), ReadTo: PrefixEnd(prefix)})
		if err != nil {
			return nil, err
		}
		for _, item := range result.Items {
			out.Keys[string(item.Key)] = Fingerprint(keyValue(item))
		}
	}
	return out, nil
}

// Probe writes a key that no workload uses.
func (g *ShardGroup) Probe(ctx context.Context, id shard.ID) error {
	ctx, cancel := g.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	_, err := g.KV.Do(ctx, id, &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(ProbeKey)}}})
	return err
}

// WaitServing waits until each of the shards has accepted a write.
func (g *ShardGroup) WaitServing(ctx context.Context, ids []shard.ID) error {
	for _, id := range ids {
		for err := g.Probe(ctx, id); err != nil; err = g.Probe(ctx, id) {
			if !Sleep(ctx, PauseRefused) {
				return fmt.Errorf("a shard accepts no writes: %w", err)
			}
		}
	}
	return nil
}
