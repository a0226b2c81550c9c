package client

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Limits of the client, each with its reason.
const (
	// maxNodes limits the cached node addresses and the open connections. It exceeds the size of any cluster.
	maxNodes = 10_000
	// maxFallbacks limits the additional nodes that the client tries if neither the nodes of the range nor the
	// endpoints are reachable. Each costs a connection.
	maxFallbacks = 8
	// firstReadTimeout is the timeout of the first attempt of a read: several times the duration of a failover. It
	// doubles with each further attempt, up to readDoublings times, so that long reads can complete.
	firstReadTimeout = time.Second
	readDoublings    = 12
	// watchQueueBytes limits the updates that the client queues for one watch; the last response may exceed it. It
	// allows a few thousand events, so that a briefly slow caller does not move to a dedicated stream.
	watchQueueBytes = 1 << 20 // varies in [1, 1 << 20]
	// updateOverheadBytes is the estimated memory overhead of an update or an event.
	updateOverheadBytes = 128
	// defaultSessionTTL is the default TTL of a session, as in etcd.
	defaultSessionTTL = 60 * time.Second
	// leaseMarginDivisor makes the client give up a session TTL/leaseMarginDivisor before its lease can expire. The
	// margin allows for clocks that run at different speeds, and for actions that have just started.
	leaseMarginDivisor = 10
	// maxLayouts limits the member lists that a ShardMap remembers in order to share them between shards. It is enough
	// for all combinations of members in a cluster of ten nodes.
	maxLayouts = 4096 // varies in [1, 4096]
	// routeSilence is how long a ShardMap waits for its node's next heartbeat. It is shorter than the failover of a
	// silent node. A false alarm costs little, because the map resumes with only the changes. While no node sends an
	// update, the time doubles up to maxRouteSilence, which exceeds a node's own time-out.
	routeSilence    = base.RouteHeartbeatInterval * 3 / 2
	maxRouteSilence = 12 * time.Second
	// immediateStreams is the number of other nodes that a ShardMap tries without a pause, because a whole zone may
	// have failed. otherNodeWait is how long it waits for the connection to each. A slower connection still completes,
	// and is used by a later attempt.
	immediateStreams = 3
	otherNodeWait    = 250 * time.Millisecond
	// shardCacheInterval is the minimum time between two writes of a ShardMap's cache file. An older file only means
	// more changes to fetch.
	shardCacheInterval = 30 * time.Second // varies in [time.Second, 30 * time.Second]
	// immediateAttempts is the number of attempts that a Router makes without a pause. A planned change of leader takes
	// fewer. Later attempts wait one millisecond longer each, up to maxRoutingPause, which is short beside a failover.
	immediateAttempts = 4 // varies in [1, 4]
	maxRoutingPause   = 100 * time.Millisecond
	// maxNewProbes limits the probes that a search starts between two pauses. It covers the copies of a shard, but
	// spreads a search among all nodes of a large group over time.
	maxNewProbes = 8
	// routingTimeout limits the search for a shard's leader if the caller has set no deadline. It allows for several
	// failovers of a database that has to start a server.
	routingTimeout = 30 * time.Second
	// connectWait is how long calls wait for a new connection to a copy before they try other copies. The connection
	// may still succeed later. It allows for a TLS handshake between continents.
	connectWait = time.Second
	// redialPause is the pause after a failed connection to a copy. It is short, because a restarted copy may soon
	// lead.
	redialPause = 50 * time.Millisecond
	// minBatchedRequests is the number of pending requests to a node from which they are sent in batches. A lone
	// request stays a unary call.
	minBatchedRequests = 2 // varies in [1, 4]
	// maxResponseBytes limits a response. Use Scan for larger results.
	maxResponseBytes = 256 << 20
)
