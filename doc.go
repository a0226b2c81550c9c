// Package cairn runs a Cairn node inside your own process, so that your database needs no separate cluster manager.
//
// The nodes of a cluster decide where the copies of each shard live and which copy leads. They also replicate
// metadata, which they serve through etcd's API. Your database keeps its own data, and serves its own clients.
//
// # Starting a node
//
// Call [Start] once in each process of your database. It returns when the node is a member of its cluster. A node that
// has only a directory for its metadata forms a cluster of one at 127.0.0.1:7400, which is enough for development:
//
//	node, err := cairn.Start(ctx, cairn.Config{Store: "data/cairn"})
//	if err != nil {
//		return err
//	}
//	defer node.Stop(context.Background())
//
// # Forming a cluster
//
// Give each of the first nodes the addresses of all of them, and the same token from "cairn token create --bootstrap".
// The nodes use the token to authenticate each other, and then set up TLS:
//
//	cfg := cairn.Config{
//		Store:  "/var/lib/mydb/cairn",
//		Listen: "db1:7400",
//		Join:   []string{"db1:7400", "db2:7400", "db3:7400"},
//		Token:  os.Getenv("CAIRN_TOKEN"),
//		Logger: slog.Default(),
//	}
//
// The first time, Start waits until all three nodes run, and logs what it is waiting for. A node that you add later
// lists some existing members in [Config.Join], but not itself, and gets its token from "cairn token create".
//
// # Managing shards
//
// Implement [shard.Storage], and register it together with the address at which your database listens. Cairn may call
// the storage before Start returns, so start listening first:
//
//	cfg.Shards = []cairn.ShardGroup{{Name: "orders", Endpoint: "db1:7500", Storage: db}}
//
// Then create the group, once for the whole cluster. Cairn places the copies, and tells each one to lead or to follow:
//
//	cairn shard-group create orders --shards 256 replicas=3
//
// The Shards example does all of this in Go, with the sample database [github.com/cairndb/cairn/examples/shardkv].
//
// # Storing metadata
//
// Package [github.com/cairndb/cairn/client] reads and writes keys, takes locks, and finds the leaders of shards. With
// [Node.Credentials], your process connects with the node's identity, and needs no separate certificate:
//
//	c, err := client.New(client.Config{Endpoints: cfg.Join, Credentials: node.Credentials()})
//
// # Receiving settings
//
// Operators can roll out your database's settings node by node. [Node.WatchConfig] yields the settings of this node
// whenever they change:
//
//	for config := range node.WatchConfig(ctx, "orders") {
//		db.Apply(config.Settings)
//	}
//
// To refuse bad settings, and so to stop their rollout, implement [shard.Configurable] instead.
//
// # Stopping
//
// [Node.Stop] hands the leadership of the node's shards to other nodes. It needs your storage for that, so stop the
// node before you close the database. Also stop the node if [Node.Fatal] reports that it cannot continue:
//
//	select {
//	case <-ctx.Done():
//	case err = <-node.Fatal():
//	}
//	return errors.Join(err, node.Stop(context.Background()), db.Close())
//
// Stop needs no deadline, because it gives up on hand-overs that make no progress. A deadline can turn a slow hand-over
// into a failover.
//
// # Testing
//
// Package [github.com/cairndb/cairn/cairntest] runs a cluster of real nodes inside a Go test, and package
// [github.com/cairndb/cairn/shard/shardtest] checks a storage against its contract.
package cairn
