//go:build unix

package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"time"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/freeport"
)

// This example writes two keys, and lists them in order. In all examples, startCluster starts a node with cairn.Start,
// and connects to it with client.New.
func Example() {
	ctx := context.Background()
	c, stop := startCluster(ctx)
	defer stop()

	for _, table := range []string{"orders", "customers"} {
		if _, err := c.Put(ctx, "tables/"+table, []byte("v1")); err != nil {
			log.Fatal(err)
		}
	}
	for kv, err := range c.Scan(ctx, client.ScanOptions{Span: client.Prefix("tables/")}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%s: %s\n", kv.Key, kv.Value)
	}
	// Output:
	// tables/customers: v1
	// tables/orders: v1
}

// Two transactions try to replace the same version of a key. Only the first one succeeds.
func ExampleKV_Txn() {
	ctx := context.Background()
	c, stop := startCluster(ctx)
	defer stop()

	revision, err := c.Put(ctx, "owner", []byte("db1"))
	if err != nil {
		log.Fatal(err)
	}
	for _, owner := range []string{"db2", "db3"} {
		result, err := c.Txn(ctx, client.Txn{
			If:   client.If(client.Unchanged("owner", revision)),
			Then: client.Do(client.PutOp("owner", []byte(owner))),
		})
		var ambiguous *client.Ambiguous
		switch {
		case errors.As(err, &ambiguous):
			fmt.Println("the outcome is unknown: read the key again")
		case err != nil:
			log.Fatal(err)
		default:
			fmt.Println(owner, "succeeded:", result.Succeeded)
		}
	}
	// Output:
	// db2 succeeded: true
	// db3 succeeded: false
}

// A watch from the revision after a read misses no change, not even one that happened before the watch started.
func ExampleKV_Watch() {
	ctx := context.Background()
	c, stop := startCluster(ctx)
	defer stop()

	tables := client.Prefix("tables/")
	page, err := c.GetRange(ctx, client.Query{Span: tables})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("tables at first:", len(page.KVs))

	if _, err := c.Put(ctx, "tables/orders", []byte("v1")); err != nil {
		log.Fatal(err)
	}
	for update, err := range c.Watch(ctx, client.WatchOptions{Span: tables, From: page.Revision + 1}) {
		if err != nil {
			log.Fatal(err)
		}
		for _, event := range update.Events {
			fmt.Printf("%s is now %s\n", event.Key, event.Value)
		}
		if len(update.Events) > 0 {
			break // Leaving the loop ends the watch.
		}
	}
	// Output:
	// tables at first: 0
	// tables/orders is now v1
}

// A write that is guarded by Held has no effect once the session has lost the lock.
func ExampleMutex() {
	ctx := context.Background()
	c, stop := startCluster(ctx)
	defer stop()

	session, err := c.NewSession(ctx, time.Minute)
	if err != nil {
		log.Fatal(err)
	}
	defer session.Close(ctx)
	mutex := session.Mutex("locks/migration")
	if _, err := mutex.Lock(ctx); err != nil {
		log.Fatal(err)
	}
	write := client.Txn{If: client.If(mutex.Held()), Then: client.Do(client.PutOp("tables/orders", []byte("v2")))}
	result, err := c.Txn(ctx, write)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("written with the lock:", result.Succeeded)

	// End the lease, as the cluster would if this program were paused for over a minute.
	if err := c.Revoke(ctx, session.Lease().ID); err != nil {
		log.Fatal(err)
	}
	if result, err = c.Txn(ctx, write); err != nil {
		log.Fatal(err)
	}
	fmt.Println("written after losing it:", result.Succeeded)
	// Output:
	// written with the lock: true
	// written after losing it: false
}

// This example sends a write over HTTP to the leader of its key's shard, also during a failover. The database answers
// with the status 421 if it does not lead. A request with the method HEAD has no effect, so it serves as the probe.
func ExampleRouter_Do() {
	creds, err := client.LoadCredentials("app") // from cairn user add app --role viewer --out app
	if err != nil {
		log.Fatal(err)
	}
	c, err := client.New(client.Config{Endpoints: []string{"db1:7400", "db2:7400"}, Credentials: creds})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	routes, err := c.ShardMap(ctx, "orders", "/var/cache/myapp/routes")
	if err != nil {
		log.Fatal(err)
	}
	defer routes.Close()

	call := func(ctx context.Context, method, key string, to client.Target) error {
		req, err := http.NewRequestWithContext(ctx, method, "http://"+to.Endpoint+"/"+key, nil)
		if err != nil {
			return err
		}
		resp, err := http.DefaultClient.Do(req)
		if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "dial" {
			return &client.Unavailable{Cause: err}
		} else if err != nil {
			return &client.Ambiguous{Cause: err}
		}
		defer resp.Body.Close()
		switch resp.StatusCode {
		case http.StatusOK:
			return nil
		case http.StatusMisdirectedRequest:
			return &client.NotLeader{}
		}
		return errors.New(resp.Status)
	}
	router := client.NewRouter(routes)
	router.Probe = func(ctx context.Context, req client.Request, to client.Target) error {
		return call(ctx, http.MethodHead, req.Key, to)
	}
	const key = "customer/17"
	put := func(ctx context.Context, to client.Target) error { return call(ctx, http.MethodPost, key, to) }
	if err := router.Do(ctx, client.Request{Key: key}, put); err != nil {
		log.Fatal(err)
	}
}

// startCluster starts a cluster of one node. It returns a client, and a function that stops both.
func startCluster(ctx context.Context) (c *client.Client, stop func()) {
	dir, err := os.MkdirTemp("", "cairn-example-")
	if err != nil {
		log.Fatal(err)
	}
	addresses, err := freeport.Reserve(1)
	if err != nil {
		log.Fatal(err)
	}
	node, err := cairn.Start(ctx, cairn.Config{Store: dir, Listen: addresses[0]})
	if err != nil {
		log.Fatal(err)
	}
	c, err = client.New(client.Config{Endpoints: addresses})
	if err != nil {
		log.Fatal(err)
	}
	return c, func() {
		if err := errors.Join(c.Close(), node.Stop(ctx), os.RemoveAll(dir)); err != nil {
			log.Fatal(err)
		}
	}
}
