package nemesis

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// An appClient behaves like an application: it uses Cairn's Go client, with a timeout of one second per call. Planned
// operations, such as a drain, must not cause any error. After unplanned faults the errors must end soon.

const (
	appTimeout    = time.Second
	appWorkers    = 4
	appLeaseShare = 4 // one call in appLeaseShare grants a lease
	maxAppErrors  = 5 // maximum number of errors that a report quotes
)

// appClient is a running application client.
type appClient struct {
	cluster.Dialer
	client *goclient.Client
	group  *cluster.ShardGroup // if set, odd-numbered workers write to this group's shards
	pause  time.Duration       // how long each worker waits between calls
	stop   context.CancelFunc
	wg     sync.WaitGroup
	calls  atomic.Int64

	ownsGroup bool // group has connections that only this client uses, and must close

	mu          sync.Mutex
	failed      int
	errors      []string
	longest     time.Duration
	lastSuccess [appWorkers]time.Time // by worker: start of the last successful call
}

// newAppClient starts an application client, and waits until all of its workers have succeeded.
func newAppClient(ctx context.Context, c *cluster.Cluster) (*appClient, error) {
	if c.AppKeyspace.Load() == 0 {
		id, err := c.CreateKeyspace(ctx, cluster.AppKeyspaceName)
		if err != nil {
			return nil, err
		}
		c.AppKeyspace.Store(uint64(id))
	}
	cl, err := c.NewClient(ctx, cluster.AppKeyspaceName, appTimeout/4)
	if err != nil {
		return nil, err
	}
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	app := &appClient{Dialer: c.Dialer, client: cl, group: c.Group, pause: probePause(c), stop: stop}
	// Use new connections to the shards: an existing connection may still lead to a machine that has lost power.
	if c.Group != nil {
		own := *c.Group
		own.KV = own.NewShardkvClient()
		app.group, app.ownsGroup = &own, true
	}
	for i := range appWorkers {
		app.wg.Go(func() { app.work(running, i) })
	}
	if c.Machines != nil {
		app.wg.Go(func() { app.runScripts(running, c) })
	}
	if err := app.waitForAll(ctx, time.Now()); err != nil {
		app.end()
		return nil, err
	}
	app.mu.Lock() // ignore errors from before the first success
	app.failed, app.errors, app.longest = 0, nil, 0
	app.mu.Unlock()
	return app, nil
}

func (app *appClient) work(ctx context.Context, i int) {
	key := fmt.Sprint(cluster.AppKeyspaceName, "/", i)
	for n := 0; cluster.Sleep(ctx, app.pause); n++ {
		start := time.Now()
		call, done := app.WithTimeout(context.WithoutCancel(ctx), appTimeout)
		what, err := "a write to a shard", error(nil)
		if app.group != nil && i%2 == 1 {
			err = app.group.Probe(call, app.group.Shards[n%len(app.group.Shards)])
		} else {
			what, err = appRequest(call, app.client, key, n)
		}
		done()
		if app.recordCall(start, what, err) {
			app.mu.Lock()
			app.lastSuccess[i] = start
			app.mu.Unlock()
		}
	}
}

// appRequest sends the nth request of a worker.
func appRequest(ctx context.Context, client *goclient.Client, key string, n int) (what string, err error) {
	switch {
	case n%appLeaseShare == 1:
		return "a grant", cluster.OnlyError(client.Grant(ctx, time.Second))
	case n%2 == 0:
		return "a put", cluster.OnlyError(client.Put(ctx, key, fmt.Append(nil, n)))
	}
	_, _, err = client.Get(ctx, key)
	return "a get", err
}

// runScripts imitates short-lived scripts: whenever a node logs something, it creates a client and sends one request.
// Unlike the workers' client, a new client has not learned which nodes to avoid.
func (app *appClient) runScripts(ctx context.Context, c *cluster.Cluster) {
	// The debug log has a line for each request, including those of the scripts.
	logs := func(e virtual.Event) bool { return e.Output != "" && !strings.Contains(e.Output, " level=DEBUG ") }
	for n := 0; c.AwaitStep(ctx, logs) != nil; n++ {
		start := time.Now()
		client, err := c.NewClient(ctx, cluster.AppKeyspaceName, cluster.DialTimeout)
		what := "a new client"
		if err == nil {
			what, err = appRequest(context.WithoutCancel(ctx), client, "script", n)
			err = errors.Join(err, client.Close())
		}
		app.recordCall(start, what+" of a script", err)
	}
}

// recordCall counts a call, and reports whether it succeeded.
func (app *appClient) recordCall(start time.Time, what string, err error) bool {
	app.calls.Add(1)
	app.mu.Lock()
	defer app.mu.Unlock()
	app.longest = max(app.longest, time.Since(start))
	if err == nil {
		return true
	}
	app.failed++
	if len(app.errors) < maxAppErrors {
		app.errors = append(app.errors, fmt.Sprintf("%s at %s failed after %s: %v",
			what, start.UTC().Format("15:04:05.000"), time.Since(start).Round(time.Millisecond), err))
	}
	return false
}

// waitForAll waits until each worker has succeeded in a call that started after since.
func (app *appClient) waitForAll(ctx context.Context, since time.Time) error {
	for {
		app.mu.Lock()
		late := 0
		for _, at := range app.lastSuccess {
			if !at.After(since) {
				late++
			}
		}
		app.mu.Unlock()
		if late == 0 {
			return nil
		}
		if !cluster.Sleep(ctx, cluster.AppPause) {
			return fmt.Errorf("%d of %d workers of the application client did not succeed: %w",
				late, appWorkers, ctx.Err())
		}
	}
}

func (app *appClient) end() {
	app.stop()
	app.wg.Wait()
	_ = app.client.Close() // no call is in progress
	if app.ownsGroup {
		app.group.KV.Close()
	}
}

// stopAppClient stops the client, and reports its errors as a violation unless other nemeses were active.
func stopAppClient(c *cluster.Cluster, app *appClient, nemesis string) {
	app.end()
	if app.failed > 0 && c.IsOnlyNemesis() {
		c.RecordViolation("no failed request", "%s: %d of %d calls with a timeout of %s failed: %v",
			nemesis, app.failed, app.calls.Load(), appTimeout, app.errors)
	}
	c.Logger.Info("application client stopped",
		"nemesis", nemesis, "calls", app.calls.Load(), "failed", app.failed,
		"batched", app.client.Stats().Batched, "longest", app.longest.Round(time.Millisecond))
}

// withoutClientErrors wraps a nemesis that applications must not notice. An application client runs from before the
// fault until after the heal, and none of its calls may fail. Beside other nemeses, they may.
func withoutClientErrors(name string, begin BeginFunc) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		if !c.IsOnlyNemesis() {
			return begin(ctx, c, r)
		}
		app, err := newAppClient(ctx, c)
		if err != nil {
			return "", nil, fmt.Errorf("start the application client: %w", err)
		}
		what, heal, err := begin(ctx, c, r)
		return what, func(ctx context.Context) (err error) {
			if heal != nil {
				err = heal(ctx)
			}
			stopAppClient(c, app, name)
			return err
		}, err
	}
}

// startLoadBalancer acts as a load balancer in front of a node, until stop is called. It checks the health of the node
// once a second, and relies on the result until the next check. It does not repeat a request.
func startLoadBalancer(ctx context.Context, c *cluster.Cluster, n *cluster.Node) (stop func()) {
	if c.Machines == nil || !c.IsOnlyNemesis() {
		return func() {}
	}
	running, cancel := context.WithCancel(ctx)
	var balancer sync.WaitGroup
	balancer.Go(func() {
		for running.Err() == nil {
			var health *healthpb.HealthCheckResponse
			// An error means not serving.
			_ = c.CallKV(ctx, n, func(ctx context.Context, k *cluster.NodeConn) (err error) {
				health, err = healthpb.NewHealthClient(k.Conn).Check(ctx, &healthpb.HealthCheckRequest{})
				return err
			})
			cluster.Sleep(ctx, time.Second)
			if health.GetStatus() != healthpb.HealthCheckResponse_SERVING {
				continue
			}
			err := c.CallKV(ctx, n, func(ctx context.Context, k *cluster.NodeConn) error {
				return cluster.OnlyError(k.Call(ctx, &pb.RangeRequest{Key: []byte(cluster.ProbeKey)}))
			})
			if err != nil && ctx.Err() == nil {
				c.RecordViolation("no failed request", "a read through a load balancer at %s: %v", n.Name, err)
			}
		}
	})
	return func() {
		cancel()
		balancer.Wait()
	}
}
