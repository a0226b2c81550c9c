package membership

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Limits, sizes and intervals, each with its reason.
const (
	// maxJoinAddresses limits the addresses in --join, which are all contacted in each round.
	maxJoinAddresses = 64
	// joinProbeTimeout limits a request to another node while joining. A lost SYN is retransmitted after 1 s and again
	// after 3 s. A node that takes longer than that to identify itself is unusable.
	joinProbeTimeout = 5 * time.Second
	// joinProbeGrace is how long a restarting member waits for the remaining addresses after the first response from
	// its cluster. Reachable nodes respond within some round trips, and an unreachable address does not delay the
	// start.
	joinProbeGrace = 250 * time.Millisecond
	// joinCallTimeout limits a Join or Announce call, in which the member probes the address and commits to `sys`.
	joinCallTimeout = joinProbeTimeout + base.RequestTimeout
	// joinRetryMin and joinRetryMax limit the pause between rounds over the join list. The short first pause lets a new
	// cluster start quickly. The long pause keeps a node cheap while it waits for an operator.
	joinRetryMin = 100 * time.Millisecond
	joinRetryMax = 2 * time.Second
	// SoleFounderListenTime is how long a node listens for members of an existing cluster before it creates a cluster
	// alone. It is the longest time between two attempts of a member to connect to a peer.
	SoleFounderListenTime = base.ConnectTimeout + base.ReconnectMax
	// announceTries limits the other nodes contacted in one round of announcing, before the node falls back to its own
	// Registrar. The nodes are chosen at random each time, so that many dead addresses do not delay the start.
	announceTries = 8 // varies in [2, 8]
	// announceWait is how long a restarted node waits for `sys` to record its start, before it serves without that. It
	// is longer than an election of `sys`, and lets a cluster that has removed the node say so first.
	announceWait = 5 * time.Second
	// foundingTimeout is how long a founder waits for second voters, which usually takes less than a second, before it
	// reports the wait and announces itself again. It checks every foundingPoll.
	foundingTimeout = 3 * time.Second
	foundingPoll    = 20 * time.Millisecond // varies in [5 * time.Millisecond, 200 * time.Millisecond]
	// diagnosisTimeout limits a connection attempt that only determines why a node does not respond. On a working
	// network it takes a few round trips.
	diagnosisTimeout = time.Second
	// DefaultPort is the default port of a node.
	DefaultPort = "7400"
	// registrarTries limits the attempts of a member to change the node records despite conflicting transactions.
	registrarTries = 16
	// lookupTimeout limits a DNS lookup for --join, which delays the other addresses. A lost query is repeated in the
	// next round.
	lookupTimeout = 3 * time.Second
	// gossipInterval is the interval at which a node compares its state with gossipFanout peers. An idle cluster of
	// three sends two small frames per second for that, in addition to some thirty for support. gossipUrgentInterval is
	// the interval after a node has joined or moved.
	gossipInterval       = 3 * time.Second        // varies in [time.Second, 3 * time.Second]
	gossipUrgentInterval = 100 * time.Millisecond // varies in [20 * time.Millisecond, 500 * time.Millisecond]
	gossipFanout         = 2                      // varies in [1, 4]
	// gossipSilence is how long a node may receive no gossip before it contacts the addresses in --join again: five
	// intervals.
	gossipSilence = 15 * time.Second
	// maxStatusBytes limits a response to an operator's request. The status of 100,000 shards takes about 30 MB.
	maxStatusBytes = 256 << 20
	// gossipFrameBytes limits the entries in a frame. A full frame delays the support messages behind it by half a
	// millisecond at 1 Gbit/s. gossipEntryBytes limits an entry, which usually has some hundred bytes. gossipDigest
	// limits the versions in a frame, about 15 bytes each.
	gossipFrameBytes = 64 << 10 // varies in [256, 64 << 10]
	gossipEntryBytes = 32 << 10
	gossipDigest     = 2000 // varies in [2, 2000]
	// gossipNodes limits the nodes that a node remembers: more than any cluster has.
	gossipNodes = 10_000
	// gossipInbox limits the queued gossip frames. Further ones are dropped; a later checksum reveals what is missing.
	gossipInbox = 64 // varies in [4, 64]
	// smallCluster is the number of nodes up to which each heartbeat response contains the health of all nodes, some
	// hundred bytes each. In larger clusters, a response lists only the nodes with a problem, unless the receiver has
	// called WantAllHealth within the last fullHealthFor.
	smallCluster  = 16               // varies in [1, 16]
	fullHealthFor = 15 * time.Second // varies in [5 * time.Second, 15 * time.Second]
	// loadSizesInterval is the interval at which a node measures the size of its data and its disk usage.
	loadSizesInterval = 10 * time.Second // varies in [time.Second, 10 * time.Second]
	// normalHalfLife is the half-life of the moving average of the normal write latency, to which the current latency
	// is compared. It is many times the duration of a move.
	normalHalfLife = 10 * time.Minute
	// normalWindow caps the estimate of the normal write latency, which never exceeds the slowest reading within the
	// last normalWindow.
	normalWindow = time.Minute
	// HealthStep is the interval at which the leader of `sys` evaluates heartbeats: a quarter of their interval.
	HealthStep = 250 * time.Millisecond
	// clockInterval is the time between two comparisons of clocks. A node notices a jump of its own clock without a
	// comparison. While no majority of clocks agrees, the pause starts at clockRetry instead. clockTimeout limits a
	// request, and so keeps the error of a reading below the tolerated difference between clocks. maxClockPeers limits
	// the nodes that are asked, and suffices to outvote three wrong clocks in a cluster of any size.
	clockInterval = 5 * time.Second
	clockRetry    = 50 * time.Millisecond
	clockTimeout  = 3 * time.Second
	maxClockPeers = 6
)
