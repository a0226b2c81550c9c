package routefeed

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Limits, sizes and intervals, each with its reason.
const (
	// pollWait is how long a poll waits at a replica of the index. The replica checks deadlines twice a second, so an
	// idle poll takes half a second, and at most 0.9 s.
	pollWait = 400 * time.Millisecond
	// contactTimeout is how long a majority of the index's voters may be silent until the routes count as stale. It
	// exceeds the longest poll by a slow round trip, and is about as long as the failover of a silent node.
	contactTimeout = 1500 * time.Millisecond
	// reloadAfter is how long a feed without contact keeps polling the replicas that it knows. They may all have moved
	// by then. It is longer than the pauses of a busy machine, which a reload would make worse.
	reloadAfter = 5 * time.Second
	// firstReadTimeout limits the first attempt of a read. It is just longer than the router needs to find out that a
	// node is silent, so that the second attempt goes to another node.
	firstReadTimeout = 800 * time.Millisecond
	// groupCheckInterval is how often a feed reads the record of its group. A drop usually shows in the index at
	// once, but not if the group has no routes yet.
	groupCheckInterval = 10 * time.Second
	// linger is how long a feed outlives its last stream, so that a client that reconnects finds the routes loaded.
	linger = 30 * time.Second
	// messageBytes is the size at which an update continues in the next response. A slow link must carry a response
	// well within a client's patience, and a stalled client retains one.
	messageBytes = 32 << 10 // varies in [1, 32 << 10]
	// A node's streams take at most 1/paceShare of its cores, by pausing for paceInterval, which is about the shortest
	// timer. messageCost and byteCost estimate the CPU time of sending, as measured with a thousand connections on a
	// virtual machine. On two cores, a change so reaches a thousand clients within 0.2 s.
	paceShare    = 4
	paceInterval = time.Millisecond
	messageCost  = 70 * time.Microsecond
	byteCost     = 2 * time.Nanosecond
	// outdatedBytes limits the outdated updates that a feed keeps for streams that are still sending them. It holds
	// some tens of whole maps with 10,000 shards. The latest outdated update is kept whatever its size.
	outdatedBytes = 16 << 20
	// maxRemovals limits the ended shards that a feed remembers. A stream that has missed more gets a whole map.
	maxRemovals = 1024 // varies in [1, 1024]
)

// readTimeouts limits the attempts of a read. Later attempts may take longer, so that a distant node can answer.
var readTimeouts = base.Backoff{Min: firstReadTimeout, Max: base.RequestTimeout}
