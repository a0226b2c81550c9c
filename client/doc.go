// Package client is Cairn's client for Go programs. It reads, writes and watches keys, takes locks, and finds the
// leaders of your database's shards.
//
// # Connecting
//
// Give [New] the addresses of some nodes, and the client discovers the others. A secure cluster also requires a
// certificate, which "cairn user add app --role readwrite --out app" writes to the directory app:
//
//	creds, err := client.LoadCredentials("app")
//	if err != nil {
//		return err
//	}
//	c, err := client.New(client.Config{Endpoints: []string{"db1:7400", "db2:7400"}, Credentials: creds})
//	if err != nil {
//		return err
//	}
//	defer c.Close()
//
// Share one client in your program. All methods of [Client] and [KV] are safe for concurrent use, and the client opens
// one connection per node, on first use. Do not modify an argument before its call has returned. You own all results.
//
// # Reading and writing keys
//
// Each write gets a revision, which orders it among the other writes. Reads are linearizable unless you opt out with
// [Query.Stale]:
//
//	revision, err := c.Put(ctx, "tables/orders", schema)
//	kv, found, err := c.Get(ctx, "tables/orders")
//
// [KV.GetRange] returns a span of keys in one message, so set a limit if the span may be large. [KV.Scan] iterates over
// a span of any size, and buffers only about 1 MiB.
//
// # Transactions
//
// [KV.Txn] evaluates comparisons and executes operations in one atomic step. This transaction changes a key unless
// another client has changed it since it was read:
//
//	result, err := c.Txn(ctx, client.Txn{
//		If:   client.If(client.Unchanged(kv.Key, kv.ModRevision)),
//		Then: client.Do(client.PutOp(kv.Key, newSchema)),
//	})
//
// # Watching for changes
//
// [KV.Watch] yields each change of a span once and in order, even if nodes fail. To keep a cache up to date, read the
// span and then watch from the next revision, as the example of Watch does.
//
// # Locks and elections
//
// A [Session] is a lease that the client keeps alive. It owns locks ([Mutex]) and leaderships ([Election]), which the
// cluster releases if your program dies. A paused program can lose a lock without noticing, so make each write depend
// on the lock, as the example of Mutex does.
//
// # Finding the leader of a shard
//
// [Client.ShardMap] returns a map that answers from memory, and follows the cluster in the background:
//
//	endpoint := routes.Find("customer/17").Leader.Endpoint
//
// During a failover the map may name a former leader. A [Router] finds the new one, and never repeats a write that may
// have taken effect. It works with any protocol, and a generated gRPC client needs only one dial option:
//
//	conn, err := grpc.NewClient("cairn:///orders", client.NewRouter(routes).DialOption(), credentials)
//
// With any other protocol, set [Router.Probe], so that a copy that hangs gets no request while the leader is in doubt.
//
// The map and the router follow a key through splits and merges of shards, and [ScanShards] reads a span of keys from
// several shards.
//
// # Handling errors
//
// The error of a failed write tells you which of three outcomes it had:
//
//   - After [*Ambiguous], the write may or may not have taken effect, and may still do so. The client never resends it.
//     Read the key and decide, or use a transaction whose comparisons make a repetition harmless.
//   - After [*Unavailable], the write had no effect. The client retried until the context ended, but no node could
//     execute the write.
//   - After any other error, the write was rejected and had no effect. You can test for [ErrCompacted],
//     [ErrFutureRevision], [*NoKeyspace] and [*Throttled], which the client returns only after it has retried until
//     the context ended. The remaining errors are those of etcd (rpctypes.EtcdError), or a gRPC status.
//
// The client retries reads on other nodes until the context ends, so a read is never ambiguous. If the context ended a
// call, [errors.Is] also finds [context.DeadlineExceeded] or [context.Canceled] in the error.
//
// # Keyspaces and ranges
//
// A keyspace is an independent set of keys. A Client uses the keyspace [Config.Keyspace], and [Client.Keyspace] returns
// the KV of any other one. A KV is a small value that you can copy.
//
// A single keyspace, such as "default", has one range, and its revisions count 1, 2, 3, … as in etcd. A sharded
// keyspace splits into ranges as it grows. Its revisions are comparable between ranges, but have gaps, because they are
// at least the number of microseconds since the cluster was created.
//
// Unlike etcd's client, this client caches the location of ranges, and sends each request directly to the leader of the
// key's range. Correctness never depends on that cache. After a split, a move or a change of leader, a node forwards
// the first request, and its response updates the cache.
//
// # Batches
//
// The client sends concurrent gets, puts, deletes and transactions to a node in batches, which needs much less CPU. No
// request waits for a batch to fill, and each keeps its own deadline, permissions and result. If a node or a proxy does
// not accept batches, the client sends each request separately. See [Config.Batching] if you use dial options.
//
// # Limits
//
// A write is limited to 1.5 MiB (1536 KiB), and a transaction to 128 operations in up to 1024 ranges. A call whose
// context has no deadline ends after [Config.RequestTimeout]. A Scan has no such limit.
package client
