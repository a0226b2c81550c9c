package jepsen

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// An appClient behaves like an application: it uses Cairn's Go client, with a timeout of one second per call. Planned
// operations, such as a drain, must not cause any error. After unplanned faults the errors must end soon.

const (
	appKeyspaceName = "application" // name of its own keyspace
	appTimeout      = time.Second
	appWorkers      = 4
	appPause        = 10 * time.Millisecond
	appLeaseShare   = 4 // one of so many calls grants a lease
	maxAppErrors    = 5 // number of errors in a report
)

// appClient is a running application client.
type appClient struct {
	dialer
	client *goclient.Client
	group  *shardGroup   // if set, every other worker writes to its shards
	pause  time.Duration // of each worker after each call
	stop   context.CancelFunc
	wg     sync.WaitGroup
	calls  atomic.Int64

	ownsGroup bool // it closes the connections of group

	mu      sync.Mutex
	failed  int
	errors  []string
	longest time.Duration
	last    [appWorkers]time.Time // by worker: start of the last successful call
}

// newClient returns a Go client of the cluster.
func (c *Cluster) newClient(ctx context.Context, keyspace string, dialTimeout time.Duration) (*goclient.Client, error) {
	addresses, options := c.reachable(ctx)
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	return goclient.New(goclient.Config{
		Endpoints:      addresses,
		DialOptions:    options,
		Keyspace:       keyspace,
		DialTimeout:    dialTimeout,
		RequestTimeout: c.stretch(changeTimeout),
		Credentials:    c.credentials,
	})
}

// newAppClient starts an application client, and waits until all of its workers have succeeded.
func (c *Cluster) newAppClient(ctx context.Context) (*appClient, error) {
	if c.appKeyspace.Load() == 0 {
		id, err := c.CreateKeyspace(ctx, appKeyspaceName)
		if err != nil {
			return nil, err
		}
		c.appKeyspace.Store(uint64(id))
	}
	cl, err := c.newClient(ctx, appKeyspaceName, appTimeout/4)
	if err != nil {
		return nil, err
	}
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	k := &appClient{dialer: c.dialer, client: cl, group: c.group, pause: c.probePause(), stop: stop}
	if c.group != nil && c.sql == nil { // an old connection may still lead to a machine that has lost its power
		own := *c.group
		own.kv = newShardkvClient(own.routes)
		k.group, k.ownsGroup = &own, true
	}
	for i := range appWorkers {
		k.wg.Go(func() { k.work(running, i) })
	}
	if c.machines != nil {
		k.wg.Go(func() { k.runScripts(running, c) })
	}
	if err := k.waitForAll(ctx, time.Now()); err != nil {
		k.end()
		return nil, err
	}
	k.mu.Lock() // ignore errors from before the first success
	k.failed, k.errors, k.longest = 0, nil, 0
	k.mu.Unlock()
	return k, nil
}

func (k *appClient) work(ctx context.Context, i int) {
	key := fmt.Sprint(appKeyspaceName, "/", i)
	for n := 0; pause(ctx, nil, k.pause); n++ {
		start := time.Now()
		call, done := k.withTimeout(context.WithoutCancel(ctx), appTimeout)
		what, err := "a write to a shard", error(nil)
		if k.group != nil && i%2 == 1 {
			err = k.group.probe(call, k.group.shards[n%len(k.group.shards)])
		} else {
			what, err = appRequest(call, k.client, key, n)
		}
		if done(); k.note(start, what, err) {
			k.mu.Lock()
			k.last[i] = start
			k.mu.Unlock()
		}
	}
}

// appRequest sends the nth request of a worker.
func appRequest(ctx context.Context, client *goclient.Client, key string, n int) (what string, err error) {
	switch {
	case n%appLeaseShare == 1:
		return "a grant", onlyError(client.Grant(ctx, time.Second))
	case n%2 == 0:
		return "a put", onlyError(client.Put(ctx, key, fmt.Append(nil, n)))
	}
	_, _, err = client.Get(ctx, key)
	return "a get", err
}

// runScripts sends a request with a new client whenever a node logs something. Unlike the workers, such a client does
// not know which nodes to avoid.
func (k *appClient) runScripts(ctx context.Context, c *Cluster) {
	for n := 0; c.awaitStep(ctx, func(e virtual.Event) bool { return e.Output != "" }) != nil; n++ {
		start := time.Now()
		client, err := c.newClient(ctx, appKeyspaceName, dialTimeout)
		what := "a new client"
		if err == nil {
			what, err = appRequest(context.WithoutCancel(ctx), client, "script", n)
			err = errors.Join(err, client.Close())
		}
		k.note(start, what+" of a script", err)
	}
}

// note counts a call, and reports whether it has succeeded.
func (k *appClient) note(start time.Time, what string, err error) bool {
	k.calls.Add(1)
	k.mu.Lock()
	defer k.mu.Unlock()
	k.longest = max(k.longest, time.Since(start))
	if err == nil {
		return true
	}
	if k.failed++; len(k.errors) < maxAppErrors {
		k.errors = append(k.errors, fmt.Sprintf("%s at %s failed after %s: %v",
			what, start.UTC().Format("15:04:05.000"), time.Since(start).Round(time.Millisecond), err))
	}
	return false
}

// waitForAll waits until each worker has succeeded in a call that started after since.
func (k *appClient) waitForAll(ctx context.Context, since time.Time) error {
	for {
		k.mu.Lock()
		late := 0
		for _, at := range k.last {
			if !at.After(since) {
				late++
			}
		}
		k.mu.Unlock()
		if late == 0 {
			return nil
		}
		if !pause(ctx, nil, appPause) {
			return fmt.Errorf("%d of %d workers of the application client did not succeed: %w",
				late, appWorkers, ctx.Err())
		}
	}
}

func (k *appClient) end() {
	k.stop()
	k.wg.Wait()
	_ = k.client.Close() // no call is in progress
	if k.ownsGroup {
		k.group.kv.Close()
	}
}

// stopAppClient stops the client, and reports its errors as a violation unless other nemeses were active.
func (c *Cluster) stopAppClient(k *appClient, under string) {
	k.end()
	if k.failed > 0 && c.onlyNemesis() {
		c.violated("no failed request", "%s: %d of %d calls with a timeout of %s failed: %v",
			under, k.failed, k.calls.Load(), appTimeout, k.errors)
	}
	c.logger.Info("application client stopped",
		"nemesis", under, "calls", k.calls.Load(), "failed", k.failed, "longest", k.longest.Round(time.Millisecond))
}

// planned wraps a nemesis that applications must not notice: an application client runs until it is healed.
func planned(name string, begin beginFunc) beginFunc {
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, func(context.Context) error, error) {
		k, err := c.newAppClient(ctx)
		if err != nil {
			return "", nil, fmt.Errorf("start the application client: %w", err)
		}
		what, heal, err := begin(ctx, c, r)
		return what, func(ctx context.Context) (err error) {
			if heal != nil {
				err = heal(ctx)
			}
			c.stopAppClient(k, name)
			return err
		}, err
	}
}

// balanceLoad acts as a load balancer in front of a node, until stop is called. It checks the health of the node once a
// second, and relies on the result until the next check. It does not repeat a request.
func (c *Cluster) balanceLoad(ctx context.Context, n *Node) (stop func()) {
	if c.machines == nil || !c.onlyNemesis() {
		return func() {}
	}
	running, cancel := context.WithCancel(ctx)
	var balancer sync.WaitGroup
	balancer.Go(func() {
		for running.Err() == nil {
			var health *healthpb.HealthCheckResponse
			_ = c.callKV(ctx, n, func(ctx context.Context, k *nodeConn) (err error) { // an error means not serving
				health, err = healthpb.NewHealthClient(k.conn).Check(ctx, &healthpb.HealthCheckRequest{})
				return err
			})
			if pause(ctx, nil, time.Second); health.GetStatus() != healthpb.HealthCheckResponse_SERVING {
				continue
			}
			err := c.callKV(ctx, n, func(ctx context.Context, k *nodeConn) error {
				return onlyError(k.call(ctx, &pb.RangeRequest{Key: []byte(probeKey)}))
			})
			if err != nil && ctx.Err() == nil {
				c.violated("no failed request", "a read through a load balancer at %s: %v", n.Name, err)
			}
		}
	})
	return func() {
		cancel()
		balancer.Wait()
	}
}
