// Package client is Cairn's client for Go programs.
//
//	c, err := client.New(client.Config{Endpoints: []string{"10.0.0.1:7400", "10.0.0.2:7400"}})
//	…
//	defer c.Close()
//	revision, err := c.Put(ctx, "shards/17", []byte("node 3"))
//
// The client speaks etcd's KV service and Cairn's own Cluster service. Unlike an etcd client, it sends each request
// directly to the leader of the key's range. It keeps a bounded cache of range descriptors: each request names the
// range that the client assumes, and the response carries newer information if there is any. Correctness never depends
// on the cache, because every node accepts every request and forwards it to the leader if necessary. So the first
// request for a range may take a detour, and the following ones do not. The same holds after a split, a move or a
// leader change.
//
// # Keyspaces, revisions
//
// A Client is also the KV of the keyspace in its Config (`default` if empty); Client.Keyspace returns the KV of another
// one. In a single keyspace, revisions count 1, 2, 3, … as in etcd. In a sharded one, they are at least the
// microseconds since the cluster was created: comparable between ranges, but with gaps. Reads are linearizable unless
// the caller opts out.
//
// # Limits
//
// A write is limited to 1.5 MiB (1536 KiB), and a transaction to 128 operations in up to 1024 ranges. GetRange returns
// its result in one message, so set a Limit for large spans, or use Scan, which buffers only about 1 MiB. A call whose
// context has no deadline ends after Config.RequestTimeout. A Scan has no such limit.
//
// # Errors
//
// A failed write has one of three outcomes, which the error tells apart:
//
//   - *Ambiguous: the write may or may not have taken effect, and may still do so. The client never resends it. Read
//     the key and decide, or use a transaction whose comparisons make a repetition harmless.
//   - *Unavailable: the write had no effect. The client retried until the context ended, but no node could execute it.
//   - any other error: the write was rejected, and had no effect. ErrCompacted, ErrFutureRevision, *NoKeyspace and
//     *Throttled (it has the time to wait; the client has retried until the context ended) have their own types; others
//     are etcd errors (rpctypes.EtcdError) or a gRPC status.
//
// Reads have no effect. The client retries them on other nodes until the context ends, so they are never Ambiguous. If
// the context ended a call, errors.Is also finds context.DeadlineExceeded or context.Canceled in the error.
//
// # Concurrency
//
// All methods of Client and KV are safe for concurrent use. The client opens one connection per node, on first use. A
// KV is a small value that can be copied. Callers must not modify arguments (values, requests) before the call has
// returned, and own all results.
package client
