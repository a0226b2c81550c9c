package etcdapi

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// transferGrace is how long a health probe, or a call with etcd's require-leader option, waits for a leader. During
	// a planned transfer, the replicas know no leader for about a round trip. It is shorter than service.HealthTimeout.
	transferGrace = 350 * time.Millisecond
	// MaxLeaderlessChecks is the number of election timeouts without a leader after which streams that require a leader
	// end, as in etcd. watchLeaderKeys limits the watches per stream whose ranges are checked.
	MaxLeaderlessChecks = 3
	watchLeaderKeys     = 1024
	// watchLeaderKeyBytes limits how much of each of these keys a stream keeps to find its range.
	watchLeaderKeyBytes = 512
	// leaseStreamQueue limits the unprocessed keep-alives of one stream. Above that, flow control stops the client.
	leaseStreamQueue = 1_000 // varies in [32, 1000]
	// keepAliveBatchWait is how long the keep-alives of one stream wait for the stream's previous batch. An answer
	// takes milliseconds, and clients repeat what is not answered every 500 ms.
	keepAliveBatchWait = 500 * time.Millisecond
	// LeaseIDTries limits the attempts to generate an unused lease ID. With 2^63 IDs, two collisions in a row mean that
	// the random source is broken.
	LeaseIDTries = 4
	// orphanLeaseTTL is the TTL, in seconds, of a lock or leadership for which the client specified no lease. etcd uses
	// the same value. Nothing renews such a lease.
	orphanLeaseTTL = 60
)
