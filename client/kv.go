package client

import (
	"context"

	"google.golang.org/grpc"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// KV accesses one keyspace of a cluster.
type KV struct {
	client   *Client
	keyspace string
}

// Name returns the name of the keyspace.
func (k KV) Name() string { return k.keyspace }

// KeyValue is a version of a key.
type KeyValue struct {
	Key            string
	Value          []byte
	CreateRevision int64 // revision that created the key
	ModRevision    int64 // revision that last modified it
	Version        int64 // number of writes since its creation
}

func keyValue(kv *mvccpb.KeyValue) KeyValue {
	return KeyValue{
		Key:            string(kv.Key),
		Value:          kv.Value,
		CreateRevision: kv.CreateRevision,
		ModRevision:    kv.ModRevision,
		Version:        kv.Version,
	}
}

// Get reads a key, and reports whether it exists.
func (k KV) Get(ctx context.Context, key string) (kv KeyValue, found bool, err error) {
	resp, err := k.get(ctx, &pb.RangeRequest{Key: []byte(key)})
	if err != nil || len(resp.Kvs) == 0 {
		return KeyValue{}, false, err
	}
	return keyValue(resp.Kvs[0]), true, nil
}

// Query selects what GetRange reads.
type Query struct {
	Span
	Limit    int64 // maximum number of keys; 0: no limit
	Revision int64 // revision to read at; 0: the current one
	KeysOnly bool
	// Stale permits any node to answer from its own replica. Such a read is not linearizable.
	Stale bool
}

// Page is the result of GetRange.
type Page struct {
	KVs   []KeyValue // in key order
	More  bool       // Limit cut off further keys
	Count int64      // number of all keys in the span
	// Revision is the revision of the keyspace at the time of the read. In a sharded keyspace, it reflects only the
	// ranges that the span covers.
	Revision int64
}

// GetRange returns a consistent snapshot of the keys in a span, which may cover several ranges.
func (k KV) GetRange(ctx context.Context, q Query) (*Page, error) {
	key, end := q.wire()
	resp, err := k.get(ctx, &pb.RangeRequest{
		Key: key, RangeEnd: end, Limit: q.Limit, Revision: q.Revision, KeysOnly: q.KeysOnly, Serializable: q.Stale,
	})
	if err != nil {
		return nil, err
	}
	p := &Page{
		More:     resp.More,
		Count:    resp.Count,
		Revision: resp.Header.GetRevision(),
		KVs:      make([]KeyValue, len(resp.Kvs)),
	}
	for i, kv := range resp.Kvs {
		p.KVs[i] = keyValue(kv)
	}
	return p, nil
}

// Count returns the number of keys in a span, and a revision at which it is valid.
func (k KV) Count(ctx context.Context, s Span) (n, revision int64, err error) {
	key, end := s.wire()
	resp, err := k.get(ctx, &pb.RangeRequest{Key: key, RangeEnd: end, CountOnly: true})
	if err != nil {
		return 0, 0, err
	}
	return resp.Count, resp.Header.GetRevision(), nil
}

// Put writes a key and returns the revision of the write.
func (k KV) Put(ctx context.Context, key string, value []byte) (revision int64, err error) {
	var resp *pb.PutResponse
	req := &pb.PutRequest{Key: []byte(key), Value: value}
	invoke := func(ctx context.Context, cc *grpc.ClientConn, opts ...grpc.CallOption) (err error) {
		resp, err = pb.NewKVClient(cc).Put(ctx, req, opts...)
		return err
	}
	err = k.client.do(ctx, k.newCall(req.Key, writes, invoke))
	return resp.GetHeader().GetRevision(), err
}

// Delete deletes a key and reports whether it existed.
func (k KV) Delete(ctx context.Context, key string) (deleted bool, err error) {
	n, err := k.delete(ctx, &pb.DeleteRangeRequest{Key: []byte(key)})
	return n > 0, err
}

// DeleteRange deletes the keys of a span at one revision, and returns their number.
func (k KV) DeleteRange(ctx context.Context, s Span) (deleted int64, err error) {
	key, end := s.wire()
	return k.delete(ctx, &pb.DeleteRangeRequest{Key: key, RangeEnd: end})
}

// Compact discards all versions that reads at this or later revisions do not need. Reads at earlier revisions then
// fail. Compact is safe to repeat.
func (k KV) Compact(ctx context.Context, revision int64) error {
	req := &pb.CompactionRequest{Revision: revision}
	invoke := func(ctx context.Context, cc *grpc.ClientConn, opts ...grpc.CallOption) error {
		_, err := pb.NewKVClient(cc).Compact(ctx, req, opts...)
		return err
	}
	return k.client.do(ctx, k.newCall(nil /* key */, writes, invoke))
}

func (k KV) get(ctx context.Context, req *pb.RangeRequest) (resp *pb.RangeResponse, err error) {
	invoke := func(ctx context.Context, cc *grpc.ClientConn, opts ...grpc.CallOption) (err error) {
		resp, err = pb.NewKVClient(cc).Range(ctx, req, opts...)
		return err
	}
	err = k.client.do(ctx, k.newCall(req.Key, reads, invoke))
	return resp, err
}

func (k KV) delete(ctx context.Context, req *pb.DeleteRangeRequest) (int64, error) {
	var resp *pb.DeleteRangeResponse
	invoke := func(ctx context.Context, cc *grpc.ClientConn, opts ...grpc.CallOption) (err error) {
		resp, err = pb.NewKVClient(cc).DeleteRange(ctx, req, opts...)
		return err
	}
	err := k.client.do(ctx, k.newCall(req.Key, writes, invoke))
	return resp.GetDeleted(), err
}

func (k KV) newCall(
	key []byte, e effect, invoke func(context.Context, *grpc.ClientConn, ...grpc.CallOption) error,
) *call {
	return &call{keyspace: k.keyspace, key: key, effect: e, invoke: invoke}
}
