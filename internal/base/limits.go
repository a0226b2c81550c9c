package base

import "time"

// Limits, sizes and intervals that several packages share, each with its reason. All others are in limits.go of the
// package that they limit.
const (
	// RequestTimeout limits requests without a deadline: 5 s plus twice the election timeout, as in etcd.
	RequestTimeout = 7 * time.Second

	// MaxCachedKeyspaceNames limits the cached keyspace names of a node.
	MaxCachedKeyspaceNames = 10_000 // varies in [1, 10_000]

	// SplitBytes is the size on disk above which a range splits: small enough to be sent to another node within
	// seconds, large enough that a node has thousands of ranges and not millions.
	SplitBytes = 64 << 20
	// SplitQPS is the request rate above which a range splits. It is a quarter of the puts that one range achieved on
	// two cores (docs/explanation/performance.md). Below that, a second Raft log gains nothing.
	SplitQPS = 2500

	// ThrottleRetry is the suggested pause after a throttled request. A loaded Raft loop makes a few passes in that
	// time.
	ThrottleRetry = 10 * time.Millisecond
	// RetryMin and RetryMax bound the backoff before retrying a request that had no effect. An event may end the
	// backoff early. They are below the duration of an election, so that a new leader is found soon.
	RetryMin = 20 * time.Millisecond
	RetryMax = 500 * time.Millisecond

	// ReconcileInterval is how often a node checks the ranges that it leads, even if no event asks for it. It has to
	// poll because no event reports that a follower has caught up.
	ReconcileInterval = 250 * time.Millisecond
	// NodesInterval is the interval at which a node without a replica of `sys` reads the node records.
	NodesInterval = 5 * time.Second
	// MaxCachedDescriptors limits the cached descriptors of a node, about 200 bytes each.
	MaxCachedDescriptors = 100_000

	// RouteHeartbeatInterval is the longest pause in a stream of routes. A client must notice a silent node before that
	// node's shards have failed over, and a heartbeat costs a write for each client.
	RouteHeartbeatInterval = time.Second

	// ReconnectMin and ReconnectMax limit the pause before a broken stream is reopened: at first shorter than an
	// election, later long enough to be cheap during an outage.
	ReconnectMin = 50 * time.Millisecond
	ReconnectMax = 2 * time.Second
	// ConnectTimeout limits one connection attempt. A lost SYN is retransmitted after 1 s.
	ConnectTimeout = 3 * time.Second

	// DepartureTimeout is how long a decommissioned node may take to finish its clients' requests, and how long the
	// other nodes keep its connections open. It allows one heartbeat, by which the node learns that it has left, plus
	// RequestTimeout.
	DepartureTimeout = 10 * time.Second

	// ShardTransferTimeout covers the minute that a database may take to prepare a hand-over, and the hand-over itself.
	// With a shorter one, the caller would report a failure, and the leader would change afterwards.
	ShardTransferTimeout = 75 * time.Second

	// ServerWindowBytes is the flow control window: large enough for a snapshot chunk or a large response without a
	// window update.
	ServerWindowBytes = 1 << 20

	// MaxFrameBytes limits a frame, which is a batch of messages between two nodes. A Raft loop that has more to send
	// splits it into several frames.
	MaxFrameBytes = 8 << 20

	// SnapshotBytesPerSecond limits the total rate at which a node sends snapshots.
	SnapshotBytesPerSecond = 64 << 20

	// IndexPageSize limits the index entries read at once, some hundred bytes each.
	IndexPageSize = 1000 // varies in [8, 1000]

	// MaxReplicas limits the replicas of a range: five voters, and room for learners that replace them.
	MaxReplicas = 9

	// MaxVoters limits the voters of a range. With five, two may fail at once. Each further one costs another message
	// per write.
	MaxVoters = 5

	// HeartbeatTimeout limits a heartbeat including its retries. After that the next one is due, with newer
	// information. The leader uses a heartbeat even if its response comes too late.
	HeartbeatTimeout = time.Second

	// LeaseMinTTL and LeaseMaxTTL limit clients' leases, in seconds, as in etcd. The minimum is one and a half election
	// timeouts, rounded up.
	LeaseMinTTL = 2
	LeaseMaxTTL = 9_000_000_000
)
