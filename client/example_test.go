package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/cairndb/cairn/client"
)

func Example() {
	c, err := client.New(client.Config{Endpoints: []string{"127.0.0.1:7401", "127.0.0.1:7402"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	ctx := context.Background()

	shards := c.Keyspace("shards")
	if _, err := shards.Put(ctx, "shard/17", []byte("node 3")); err != nil {
		log.Fatal(err)
	}
	kv, found, err := shards.Get(ctx, "shard/17")
	if err != nil || !found {
		log.Fatal(found, err)
	}

	// Change it, unless another client has changed it since.
	r, err := shards.Txn(ctx, client.Txn{
		If:   client.If(client.Unchanged(kv.Key, kv.ModRevision)),
		Then: client.Do(client.PutOp(kv.Key, []byte("node 4"))),
	})
	var ambiguous *client.Ambiguous
	switch {
	case errors.As(err, &ambiguous):
		log.Print("unknown outcome: read the key again")
	case err != nil:
		log.Fatal(err)
	default:
		fmt.Println("changed:", r.Succeeded)
	}

	for kv, err := range shards.Scan(ctx, client.ScanOptions{Span: client.Prefix("shard/")}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%s: %s\n", kv.Key, kv.Value)
	}
}

// send stands for a request to your database. A copy that does not lead refuses it, and returns the leader that it
// knows, if any.
var send func(ctx context.Context, to client.ShardRoute, key string) (moved client.ShardRoute, err error)

// This loop finds the leader of a key's shard, also during a failover. Repeat a write only if it was refused, or if a
// repetition is harmless.
func ExampleShardMap() {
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

	for ctx.Err() == nil {
		route := routes.Find("customer/17") // Leader.Endpoint is empty until the shard has had a leader
		moved, err := send(ctx, route, "customer/17")
		if err == nil {
			return
		}
		routes.Heal(moved)
		// Wait for the next leader, but only briefly: this one may be about to serve.
		wait, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
		_, _ = routes.Await(wait, route.ID, route.Epoch)
		cancel()
	}
	log.Fatal(ctx.Err())
}
