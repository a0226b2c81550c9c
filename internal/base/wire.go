package base

// gRPC metadata that Cairn's nodes and its Go client use in addition to etcd's messages.
const (
	// KeyspaceHeader selects the keyspace of a request. Any etcd client may send it.
	KeyspaceHeader = "cairn-keyspace"
	// RouteHeader is the range that Cairn's client assumes for the request's first key: RANGE.GENERATION in decimal,
	// 0.0 if unknown. In return, the response contains newer routing information in RouteTrailer, and errors contain
	// the outcome of the request (clusterpb.Failure).
	RouteHeader = "cairn-route"
	// RouteTrailer contains a clusterpb.Route.
	RouteTrailer = "cairn-route-bin"
	// StaleHeader, with any value, lets a node answer an operator's question from its own replicas, without a quorum.
	StaleHeader = "cairn-stale"
)

// ShardNumber returns the number of the shard whose range has the given start key.
func ShardNumber(start []byte) (n uint32) {
	for _, b := range start { // big-endian; empty for shard 0
		n = n<<8 | uint32(b)
	}
	return n
}
