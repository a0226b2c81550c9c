package shardkv

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// ErrUnknown reports that a write may or may not have taken effect. After any other error, the write had no effect.
var ErrUnknown = errors.New("outcome unknown")

// Routes is the part of client.ShardMap that a Client uses.
type Routes interface {
	Len() int
	Route(shard.ID) client.ShardRoute
	Heal(client.ShardRoute)
}

// Client reads and writes keys. It is safe for concurrent use.
type Client struct {
	routes Routes
	silent sync.Map // the endpoints whose last request got no answer
	mu     sync.Mutex
	conns  map[string]*grpc.ClientConn
}

// NewClient returns a client of the shards in a map.
func NewClient(m Routes) *Client { return &Client{routes: m, conns: map[string]*grpc.ClientConn{}} }

// Close closes the connections.
func (c *Client) Close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, conn := range c.conns {
		_ = conn.Close() // nothing is left to send
	}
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
func (c *Client) Do(ctx context.Context, id shard.ID, txn *kvpb.Txn) (*kvpb.Result, error) {
	var route client.ShardRoute
	endpoint, mayDelay, lastErr := "", true, errors.New("no copy serves")
	for attempt, next := 0, 0; ctx.Err() == nil; attempt++ {
		if attempt > 3 { // a normal change of leader takes fewer attempts, so back off
			sleep(ctx, min(time.Duration(attempt)*time.Millisecond, retryPause))
		}
		knownEpoch := route.Epoch
		if route = c.routes.Route(id); route.Epoch > knownEpoch {
			endpoint, mayDelay = route.Leader.Endpoint, true
			// If this leader did not answer last time, ask the next copy first. The map may be stale, because it may
			// come from a Cairn node on the same dead machine.
			if _, silent := c.silent.Load(endpoint); silent {
				next = slices.IndexFunc(route.Copies, func(m shard.Member) bool { return m.Endpoint == endpoint }) + 1
				endpoint = ""
			}
		}
		if endpoint == "" && len(route.Copies) > 0 { // another copy may know the leader before the map does
			endpoint, next = route.Copies[next%len(route.Copies)].Endpoint, next+1
		}
		req := &kvpb.DoRequest{Shard: uint32(id), Txn: txn}
		if mayDelay { // let the copy delay its answer briefly, until it knows a newer leader (see awaitServing)
			req.Epoch = uint64(route.Epoch)
		}
		var sent peer.Peer // gRPC fills it in once the request has been sent
		resp, err := c.send(ctx, endpoint, req, &sent)
		epoch := shard.Epoch(resp.GetLeader().GetEpoch())
		if endpoint = resp.GetLeader().GetEndpoint(); epoch > route.Epoch {
			c.routes.Heal(client.ShardRoute{ID: id, Epoch: epoch, Leader: shard.Member{Endpoint: endpoint}})
		} else if epoch < route.Epoch {
			endpoint = ""
		}
		switch {
		case resp.GetResult() != nil, status.Code(err) == codes.InvalidArgument:
			return resp.GetResult(), err
		case err != nil && isWrite(txn) && sent.Addr != nil:
			return nil, fmt.Errorf("shard %d: %w: %w", id, ErrUnknown, err)
		case err != nil:
			lastErr = err
		}
		// A copy that answers without naming a leader may be about to lead. Do not let the other copies delay the next
		// attempts, so that the client soon asks this copy again.
		mayDelay = err != nil || endpoint != ""
	}
	return nil, fmt.Errorf("shard %d: %w: %w", id, lastErr, ctx.Err())
}

func (c *Client) send(
	ctx context.Context, endpoint string, req *kvpb.DoRequest, sent *peer.Peer,
) (_ *kvpb.DoResponse, err error) {
	c.mu.Lock()
	conn := c.conns[endpoint]
	if conn == nil && endpoint != "" {
		if conn, err = dial(endpoint); err == nil {
			c.conns[endpoint] = conn
		}
	}
	c.mu.Unlock()
	if conn == nil {
		return nil, err
	}
	resp, err := kvpb.NewShardKVClient(conn).Do(ctx, req, grpc.Peer(sent))
	if err != nil {
		c.silent.Store(endpoint, nil)
	} else {
		c.silent.Delete(endpoint)
	}
	return resp, err
}

func dial(endpoint string) (*grpc.ClientConn, error) {
	retry := backoff.Config{BaseDelay: retryPause / 10, Multiplier: 1.6, Jitter: 0.2, MaxDelay: retryPause}
	return grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy(), grpc.WithDisableServiceConfig(),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: time.Second}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingInterval, Timeout: pingTimeout}),
		grpc.WithInitialWindowSize(windowBytes), grpc.WithInitialConnWindowSize(windowBytes))
}
