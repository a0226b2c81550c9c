package shardkv

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// ErrUnknown reports that a write may or may not have taken effect. After any other error, the write had no effect.
var ErrUnknown = errors.New("outcome unknown")

// Client reads and writes keys. It is safe for concurrent use.
//
// In a group that is partitioned by hash, the client stores each key behind its hash. So the servers see only spans of
// ordered keys, and never hash.
type Client struct {
	routes client.Routes
	router *client.Router
	conn   *grpc.ClientConn
}

// NewClient returns a client of the shards in a map.
func NewClient(routes client.Routes) *Client {
	router := client.NewRouter(routes)
	conn, err := dial("cairn:///shardkv", router.DialOption())
	must(err) // only invalid options fail
	c := &Client{routes, router, conn}
	router.Probe = c.probe
	return c
}

// Close closes the connections.
func (c *Client) Close() {
	_ = c.conn.Close() // nothing is left to send
}

// Get reads a key, and reports whether it exists.
func (c *Client) Get(ctx context.Context, key string) (value []byte, found bool, err error) {
	result, err := c.DoKey(ctx, key, &kvpb.Txn{
		ReadFrom: []byte(key),
		ReadTo:   []byte(key + "\x00"),
	})
	if len(result.GetItems()) == 0 {
		return nil, false, err
	}
	return result.Items[0].Value, true, nil
}

// Put writes a key.
func (c *Client) Put(ctx context.Context, key string, value []byte) error {
	_, err := c.DoKey(ctx, key, &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(key), Value: value}}})
	return err
}

// Delete deletes a key, if it exists.
func (c *Client) Delete(ctx context.Context, key string) error {
	_, err := c.DoKey(ctx, key, &kvpb.Txn{Deletes: [][]byte{[]byte(key)}})
	return err
}

// Scan yields the items with keys in [from, to), where an empty to means no limit. It has the guarantees of
// client.ScanShards. Only in a group that is partitioned by key are the items in order. In a group that is partitioned
// by hash, it has to read all items.
func (c *Client) Scan(ctx context.Context, from, to string) iter.Seq2[*kvpb.Item, error] {
	wanted, hashed := shard.Span{Start: from, End: to}, c.routes.Partition() == shard.ByHash
	span := wanted
	if hashed {
		span = shard.Span{}
	}
	read := func(ctx context.Context, to client.Target, rest shard.Span) ([]*kvpb.Item, string, error) {
		req := c.request(rest.Start, &kvpb.Txn{ReadFrom: []byte(rest.Start), ReadTo: []byte(rest.End)})
		req.Page = true
		result, err := c.send(ctx, to, req)
		if err != nil {
			return nil, "", err
		}
		if hashed {
			removeHashes(result.Items)
		}
		unwanted := func(item *kvpb.Item) bool { return !wanted.Contains(item.Key) }
		return slices.DeleteFunc(result.Items, unwanted), string(result.Next), nil
	}
	return client.ScanShards(ctx, c.router, span, read)
}

// DoKey runs a transaction on the shard of a key. It looks for the leader until ctx ends, but never repeats a write
// that may have taken effect.
//
// In a group that is partitioned by key, a transaction with keys of another shard fails with the code InvalidArgument.
// In other groups, all items of the transaction are stored with key, so pass the same key to read them.
func (c *Client) DoKey(ctx context.Context, key string, txn *kvpb.Txn) (*kvpb.Result, error) {
	if c.routes.Partition() != shard.ByHash {
		return c.DoAt(ctx, key, txn)
	}
	hash := client.Hash(key)
	result, err := c.DoAt(ctx, hash, withHash(hash, txn))
	removeHashes(result.GetItems())
	return result, err
}

// DoAt is like DoKey, but takes a routing key, and sends the keys of the transaction as they are.
func (c *Client) DoAt(ctx context.Context, routingKey string, txn *kvpb.Txn) (*kvpb.Result, error) {
	return c.do(ctx, client.Request{Key: routingKey, IsRoutingKey: true}, txn)
}

// Do is like DoKey, for a shard of a modulo group.
func (c *Client) Do(ctx context.Context, id shard.ID, txn *kvpb.Txn) (*kvpb.Result, error) {
	if c.routes.Partition() != shard.Modulo {
		return nil, errors.New("the shard group is partitioned: use DoKey")
	}
	return c.do(ctx, client.Request{Shard: &id}, txn)
}

func (c *Client) do(ctx context.Context, route client.Request, txn *kvpb.Txn) (result *kvpb.Result, _ error) {
	var id shard.ID
	route.Idempotent = !isWrite(txn)
	err := c.router.Do(ctx, route, func(ctx context.Context, to client.Target) (err error) {
		req := c.request(route.Key, txn)
		id = to.Shard
		result, err = c.send(ctx, to, req)
		return err
	})
	_, unsent := errors.AsType[*client.Unavailable](err)
	if err != nil && isWrite(txn) && !unsent && status.Code(err) != codes.InvalidArgument {
		if ambiguous, ok := errors.AsType[*client.Ambiguous](err); ok {
			err = ambiguous.Cause // ErrUnknown has the same text
		}
		return nil, fmt.Errorf("shard %d: %w: %w", id, ErrUnknown, err)
	}
	return result, err
}

// probe implements client.Router.Probe. An empty transaction has no effect, and only the leader serves it.
func (c *Client) probe(ctx context.Context, req client.Request, to client.Target) error {
	_, err := c.send(ctx, to, c.request(req.Key, &kvpb.Txn{}))
	return err
}

func (c *Client) request(routingKey string, txn *kvpb.Txn) *kvpb.DoRequest {
	if c.routes.Partition() == shard.Modulo {
		return &kvpb.DoRequest{Txn: txn}
	}
	return &kvpb.DoRequest{Txn: txn, RoutingKey: []byte(routingKey)}
}

// send makes one attempt for the router.
func (c *Client) send(ctx context.Context, to client.Target, req *kvpb.DoRequest) (*kvpb.Result, error) {
	req.Shard, req.Epoch = uint32(to.Shard), uint64(to.Epoch)
	resp, err := kvpb.NewShardKVClient(c.conn).Do(ctx, req)
	if err != nil {
		return nil, err
	}
	epoch, leader := shard.Epoch(resp.Leader.GetEpoch()), resp.Leader.GetEndpoint()
	id := shard.ID(resp.Shard.GetId())
	span := shard.Span{Start: string(resp.Shard.GetStart()), End: string(resp.Shard.GetEnd())}
	switch {
	case resp.Result == nil && resp.Shard == nil:
		return nil, &client.NotLeader{Epoch: epoch, Endpoint: leader, NoCopy: req.RoutingKey != nil}
	case resp.Result == nil:
		return nil, &client.NotLeader{Epoch: epoch, Endpoint: leader, Shard: id, Span: new(span)}
	case resp.Shard != nil && epoch > to.Epoch: // a successor of the expected shard has served the request
		c.routes.Heal(client.ShardRoute{ID: id, Span: span, Epoch: epoch, Leader: shard.Member{Endpoint: leader}})
	}
	return resp.Result, nil
}

// withHash returns a copy of a transaction in which each key starts with a hash.
func withHash(hash string, txn *kvpb.Txn) *kvpb.Txn {
	key := func(k []byte) []byte { return append([]byte(hash), k...) }
	items := func(plain []*kvpb.Item) (hashed []*kvpb.Item) {
		for _, item := range plain {
			hashed = append(hashed, &kvpb.Item{Key: key(item.Key), Value: item.Value, Modified: item.Modified})
		}
		return hashed
	}
	hashed := &kvpb.Txn{Conditions: items(txn.Conditions), Puts: items(txn.Puts)}
	for _, k := range txn.Deletes {
		hashed.Deletes = append(hashed.Deletes, key(k))
	}
	if len(txn.ReadTo) > 0 {
		hashed.ReadFrom, hashed.ReadTo = key(txn.ReadFrom), key(txn.ReadTo)
	}
	return hashed
}

func removeHashes(items []*kvpb.Item) {
	for _, item := range items {
		item.Key = item.Key[min(hashBytes, len(item.Key)):]
	}
}

func dial(target string, option grpc.DialOption) (*grpc.ClientConn, error) {
	retry := backoff.Config{BaseDelay: retryPause / 10, Multiplier: 1.6, Jitter: 0.2, MaxDelay: retryPause}
	return grpc.NewClient(target, option, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: time.Second}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingInterval, Timeout: pingTimeout}),
		grpc.WithInitialWindowSize(windowBytes), grpc.WithInitialConnWindowSize(windowBytes))
}
