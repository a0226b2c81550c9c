// Command embedded runs three nodes of a sharded database in one process, each with a Cairn node in it. It writes a
// key, stops the node that leads the key's shard, and reads the key from the next leader.
//
//	go run ./examples/embedded
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
)

var cluster = []string{"127.0.0.1:7411", "127.0.0.1:7412", "127.0.0.1:7413"}

// server is one node of the database.
type server struct {
	endpoint string
	stop     func() error
}

// start starts a node of the database, and returns when it has joined the cluster.
func start(ctx context.Context, dir, address string) (*server, error) {
	db, err := shardkv.Open(filepath.Join(dir, "data"))
	if err != nil {
		return nil, err
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	go db.Serve(l)

	node, err := cairn.Start(ctx, cairn.Config{
		Store:  filepath.Join(dir, "cairn"),
		Listen: address,
		Join:   cluster,
		Shards: []cairn.ShardGroup{{Name: "orders", Endpoint: l.Addr().String(), Storage: db}},
	})
	if err != nil {
		return nil, err
	}
	return &server{l.Addr().String(), sync.OnceValue(func() error {
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		defer cancel()
		err := node.Stop(ctx) // hands over its shards
		return errors.Join(err, db.Close())
	})}, nil
}

func run(ctx context.Context, dir string) error {
	servers := make([]*server, len(cluster))
	all, starting := errgroup.WithContext(ctx)
	for i, address := range cluster {
		all.Go(func() (err error) {
			servers[i], err = start(starting, filepath.Join(dir, address), address)
			return err
		})
	}
	if err := all.Wait(); err != nil {
		return err
	}
	for _, s := range servers {
		defer s.stop()
	}

	c, err := client.New(client.Config{Endpoints: cluster})
	if err != nil {
		return err
	}
	defer c.Close()
	if _, err := c.CreateShardGroup(ctx, "orders", client.ShardGroupOptions{Shards: 12}); err != nil {
		return err
	}
	routes, err := c.ShardMap(ctx, "orders", "" /* cache */)
	if err != nil {
		return err
	}
	defer routes.Close()
	kv := shardkv.NewClient(routes)
	defer kv.Close()
	if err := kv.Put(ctx, "greeting", []byte("hello")); err != nil {
		return err
	}

	route := routes.Find("greeting")
	for route.Leader.Endpoint == "" { // the shard is being handed over, for example to balance the nodes
		route, err = routes.AwaitKey(ctx, "greeting", route.Epoch)
		if err != nil {
			return err
		}
	}
	for _, s := range servers {
		if s.endpoint == route.Leader.Endpoint {
			fmt.Println("stopping the leader of the key's shard")
			if err := s.stop(); err != nil {
				return err
			}
		}
	}
	value, _, err := kv.Get(ctx, "greeting")
	if err != nil {
		return err
	}
	fmt.Printf("the next leader has %q\n", value)
	return nil
}

func main() {
	dir, err := os.MkdirTemp("", "cairn-embedded-")
	if err != nil {
		log.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := errors.Join(run(ctx, dir), os.RemoveAll(dir)); err != nil {
		log.Fatal(err)
	}
}
