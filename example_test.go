package cairn_test

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/internal/freeport"
)

// This example starts a cluster of one node, and stores a key of metadata in it.
func Example() {
	ctx := context.Background()
	dir, err := os.MkdirTemp("", "cairn-example-")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)
	addresses, err := freeport.Reserve(1) // Your program would use a fixed address.
	if err != nil {
		log.Fatal(err)
	}

	node, err := cairn.Start(ctx, cairn.Config{Store: dir, Listen: addresses[0]})
	if err != nil {
		log.Fatal(err)
	}
	defer node.Stop(ctx)

	c, err := client.New(client.Config{Endpoints: addresses, Credentials: node.Credentials()})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Put(ctx, "schema-version", []byte("7")); err != nil {
		log.Fatal(err)
	}
	kv, _, err := c.Get(ctx, "schema-version")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s is %s\n", kv.Key, kv.Value)
	// Output: schema-version is 7
}

// This example lets Cairn manage the sample database shardkv, and writes to the leader of one of its shards.
func Example_shards() {
	ctx := context.Background()
	dir, err := os.MkdirTemp("", "cairn-example-")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)
	addresses, err := freeport.Reserve(1) // Your program would use a fixed address.
	if err != nil {
		log.Fatal(err)
	}

	// The database starts before its node, and stops after it.
	db, err := shardkv.Open(filepath.Join(dir, "data"))
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	go db.Serve(listener)

	node, err := cairn.Start(ctx, cairn.Config{
		Store:  filepath.Join(dir, "cairn"),
		Listen: addresses[0],
		Shards: []cairn.ShardGroup{{Name: "orders", Endpoint: listener.Addr().String(), Storage: db}},
	})
	if err != nil {
		log.Fatal(err)
	}
	defer node.Stop(ctx)

	c, err := client.New(client.Config{Endpoints: addresses, Credentials: node.Credentials()})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	if _, err := c.CreateShardGroup(ctx, "orders", client.ShardGroupOptions{Shards: 4, Replicas: 1}); err != nil {
		log.Fatal(err)
	}

	// The database's own client finds the leaders in Cairn's map.
	routes, err := c.ShardMap(ctx, "orders", "")
	if err != nil {
		log.Fatal(err)
	}
	defer routes.Close()
	orders := shardkv.NewClient(routes)
	defer orders.Close()
	if err := orders.Put(ctx, "greeting", []byte("hello")); err != nil {
		log.Fatal(err)
	}
	fmt.Printf("wrote to shard %d of %d\n", routes.Find("greeting").ID, routes.Len())
	// Output: wrote to shard 2 of 4
}
