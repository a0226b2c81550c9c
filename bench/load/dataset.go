package load

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// BatchKeys is the number of puts in a transaction that stores a dataset. It is etcd's default limit.
const BatchKeys = 128

// Clients are instances of etcd's public Go client, each with a connection to one node.
type Clients []*clientv3.Client

// Dataset is the keys from Key(0) to Key(Keys-1). Its values are random bytes, so that compression has no effect.
type Dataset struct {
	Keys       int
	ValueBytes int
}

// For returns the connection for a request. The requests of a client rotate through the connections, so that each node
// gets the same share of the load, wherever the leader is.
func (c Clients) For(r Request) *clientv3.Client { return c[(r.Client+r.Sequence)%len(c)] }

// Retry repeats an idempotent request at one node after the other while it fails temporarily, as it may during an
// election or a split.
func (c Clients) Retry(ctx context.Context, send func(*clientv3.Client) error) (err error) {
	const attempts, pause = 100, 20 * time.Millisecond
	temporary := []codes.Code{codes.Unavailable, codes.Unknown, codes.ResourceExhausted, codes.DeadlineExceeded}
	first := rand.IntN(len(c))
	for attempt := range attempts {
		err = send(c[(first+attempt)%len(c)])
		if !slices.Contains(temporary, status.Code(err)) || Sleep(ctx, pause) != nil {
			break
		}
	}
	return err
}

// WithKeyspace directs the requests of a context to one of Cairn's keyspaces. etcd ignores the keyspace.
func WithKeyspace(ctx context.Context, keyspace string) context.Context {
	return metadata.NewOutgoingContext(ctx, metadata.Pairs("cairn-keyspace", keyspace))
}

// Key returns the nth key, which has 16 bytes.
func Key(n int) string { return fmt.Sprintf("key/%012d", n) }

// Value returns the value that Store gives to the nth key.
func (d Dataset) Value(n int) []byte {
	random := rand.NewPCG(1, uint64(n))
	value := make([]byte, 0, d.ValueBytes+8)
	for len(value) < d.ValueBytes {
		value = binary.LittleEndian.AppendUint64(value, random.Uint64())
	}
	return value[:d.ValueBytes]
}

// Batches returns the number of transactions that store the dataset.
func (d Dataset) Batches() int { return (d.Keys + BatchKeys - 1) / BatchKeys }

// Store writes all keys in ascending order.
func (d Dataset) Store(ctx context.Context, clients Clients) error {
	const writers = 16 // enough to saturate a cluster
	return ForEach(ctx, d.Batches(), writers, func(ctx context.Context, batch int) error {
		return d.StoreBatch(ctx, clients, batch)
	})
}

// StoreBatch writes the keys from batch*BatchKeys up to the next batch in one transaction.
func (d Dataset) StoreBatch(ctx context.Context, clients Clients, batch int) error {
	var puts []clientv3.Op
	for n := batch * BatchKeys; n < min((batch+1)*BatchKeys, d.Keys); n++ {
		puts = append(puts, clientv3.OpPut(Key(n), string(d.Value(n))))
	}
	return clients.Retry(ctx, func(client *clientv3.Client) error {
		_, err := client.Txn(ctx).Then(puts...).Commit()
		return err
	})
}

// Put returns an operation that gives a random key a random value.
func (d Dataset) Put(clients Clients) Operation {
	return func(ctx context.Context, r Request) error {
		_, err := clients.For(r).Put(ctx, Key(r.Random.IntN(d.Keys)), string(d.Value(r.Random.Int())))
		return err
	}
}

// Get returns an operation that reads a random key linearizably, and checks the size of its value.
func (d Dataset) Get(clients Clients) Operation {
	return func(ctx context.Context, r Request) error {
		key := Key(r.Random.IntN(d.Keys))
		resp, err := clients.For(r).Get(ctx, key)
		if err == nil && (len(resp.Kvs) != 1 || len(resp.Kvs[0].Value) != d.ValueBytes) {
			return fmt.Errorf("get %q: got %v, want one value of %d bytes", key, resp.Kvs, d.ValueBytes)
		}
		return err
	}
}

// Operations returns Put and Get by name.
func (d Dataset) Operations(clients Clients) map[string]Operation {
	return map[string]Operation{"put": d.Put(clients), "get": d.Get(clients)}
}
