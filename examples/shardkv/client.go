package shardkv

import (
	"context"
	"errors"
	"fmt"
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
	return &Client{routes, router, conn}
}

// Close closes the connections.
func (c *Client) Close() {
	_ = c.conn.Close() // nothing is left to send
}

// Get reads a key, and reports whether it exists.
func (c *Client) Get(ctx context.Context, key string) (value []byte, found bool, err error) {
	result, err := c.Do(ctx, client.ShardOf(key, c.routes.Len()), &kvpb.Txn{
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
	_, err := c.Do(ctx, client.ShardOf(key, c.routes.Len()), &kvpb.Txn{
		Puts: []*kvpb.Item{{Key: []byte(key), Value: value}},
	})
	return err
}

// Do runs a transaction on a shard. It looks for the leader until ctx ends, but never repeats a write that may have
// taken effect.
func (c *Client) Do(ctx context.Context, id shard.ID, txn *kvpb.Txn) (result *kvpb.Result, _ error) {
	// A copy that answers without naming a leader may be about to lead. So the next copy must not delay its answer.
	mayDelay := true
	send := func(ctx context.Context, to client.Target) error {
		req := &kvpb.DoRequest{Shard: uint32(id), Txn: txn}
		if mayDelay { // until the copy knows a newer leader (see awaitServing)
			req.Epoch = uint64(to.Epoch)
		}
		resp, err := kvpb.NewShardKVClient(c.conn).Do(ctx, req)
		epoch, leader := shard.Epoch(resp.GetLeader().GetEpoch()), resp.GetLeader().GetEndpoint()
		result, mayDelay = resp.GetResult(), err != nil || leader != "" && epoch >= to.Epoch
		if err == nil && result == nil {
			return &client.NotLeader{Epoch: epoch, Endpoint: leader}
		}
		return err
	}
	err := c.router.Do(ctx, client.Request{Shard: &id, Idempotent: !isWrite(txn)}, send)
	_, unsent := errors.AsType[*client.Unavailable](err)
	if err != nil && isWrite(txn) && !unsent && status.Code(err) != codes.InvalidArgument {
		if ambiguous, ok := errors.AsType[*client.Ambiguous](err); ok {
			err = ambiguous.Cause // ErrUnknown has the same text
		}
		return nil, fmt.Errorf("shard %d: %w: %w", id, ErrUnknown, err)
	}
	return result, err
}

func dial(target string, option grpc.DialOption) (*grpc.ClientConn, error) {
	retry := backoff.Config{BaseDelay: retryPause / 10, Multiplier: 1.6, Jitter: 0.2, MaxDelay: retryPause}
	return grpc.NewClient(target, option, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: time.Second}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingInterval, Timeout: pingTimeout}),
		grpc.WithInitialWindowSize(windowBytes), grpc.WithInitialConnWindowSize(windowBytes))
}
