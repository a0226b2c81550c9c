package client

import "time"

// Limits of the client, each with its reason.
const (
	// maxNodes limits the nodes that a client knows and has connections to: more than any cluster has.
	maxNodes = 10_000
	// maxFallbacks limits the additional nodes that the client tries if neither the nodes of the range nor the
	// endpoints are reachable. Each costs a connection.
	maxFallbacks = 8
	// firstReadTimeout is the timeout of the first attempt of a read: several times the duration of a failover. It
	// doubles with each further attempt, up to readDoublings times, so that long reads can complete.
	firstReadTimeout = time.Second
	readDoublings    = 12
	// watchQueueBytes limits the queued updates of a watch in the client, in addition to one response: some thousand
	// events, so that a briefly slow caller needs no change of streams. updateBytes is the memory overhead of an update
	// or event.
	watchQueueBytes = 1 << 20
	updateBytes     = 128
	// defaultSessionTTL is the default TTL of a session; etcd's default. For its owner, the session ends earlier by
	// 1/leaseMargin of the TTL, because clocks run at different speeds, and to leave time for actions that have just
	// started.
	defaultSessionTTL = 60 * time.Second
	leaseMargin       = 10
	// maxLayouts limits the member lists that a ShardMap remembers in order to share them between shards: all
	// combinations in a cluster of ten nodes.
	maxLayouts = 4096
	// shardCacheInterval is the minimum time between two writes of a ShardMap's cache file. An older file only means
	// more changes to fetch.
	shardCacheInterval = 30 * time.Second
	// maxResponseBytes limits a response. Use Scan for larger results.
	maxResponseBytes = 256 << 20
)
