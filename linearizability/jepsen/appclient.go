package jepsen

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
)

// An appClient behaves like an application: it uses Cairn's Go client, with a timeout of one second per call. Planned operations, such as a drain,
// must not cause any error. After unplanned faults the errors must end soon.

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
	stop   chan struct{}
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
func (c *Cluster) newClient(keyspace string, dialTimeout time.Duration) (*goclient.Client, error) {
	return goclient.New(goclient.Config{
		Endpoints:      endpoints(c),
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
	cl, err := c.newClient(appKeyspaceName, appTimeout/4)
	if err != nil {
		return nil, err
	}
	k := &appClient{dialer: c.dialer, client: cl, group: c.group, pause: c.probePause(), stop: make(chan struct{})}
	if c.group != nil && c.sql == nil { // an old connection may still lead to a machine that has lost its power
		own := *c.group
		own.kv = newShardkvClient(own.routes)
		k.group, k.ownsGroup = &own, true
	}
	for i := range appWorkers {
		k.wg.Go(func() { k.work(i) })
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

func (k *appClient) work(i int) {
	ctx := context.Background()
	key := fmt.Sprint(appKeyspaceName, "/", i)
	for n := 0; pause(ctx, k.stop, k.pause); n++ {
		start := time.Now()
		call, done := k.withTimeout(ctx, appTimeout)
		var err error
		what := "a put"
		if k.group != nil && i%2 == 1 {
			err = k.group.probe(call, k.group.shards[n%len(k.group.shards)])
		} else if n%appLeaseShare == 1 {
			what = "a grant"
			_, err = k.client.Grant(call, time.Second)
		} else if n%2 == 0 {
			_, err = k.client.Put(call, key, fmt.Append(nil, n))
		} else {
			what = "a get"
			_, _, err = k.client.Get(call, key)
		}
		done()
		k.calls.Add(1)
		k.note(i, start, what, err)
	}
}

func (k *appClient) note(i int, start time.Time, what string, err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.longest = max(k.longest, time.Since(start))
	if err == nil {
		k.last[i] = start
		return
	}
	if k.failed++; len(k.errors) < maxAppErrors {
		k.errors = append(k.errors, fmt.Sprintf("%s at %s failed after %s: %v", what, start.UTC().Format("15:04:05.000"), time.Since(start).Round(time.Millisecond), err))
	}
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
			return fmt.Errorf("%d of %d workers of the application client did not succeed: %w", late, appWorkers, ctx.Err())
		}
	}
}

func (k *appClient) end() {
	close(k.stop)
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
		c.violated("no failed request", "%s: %d of %d calls with a timeout of %s failed: %v", under, k.failed, k.calls.Load(), appTimeout, k.errors)
	}
	c.logger.Info("application client stopped", "nemesis", under, "calls", k.calls.Load(), "failed", k.failed, "longest", k.longest.Round(time.Millisecond))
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
