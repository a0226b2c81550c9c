package inspect

import "time"

const (
	// MaxHealthAge is the age after which the health report from the leader of `sys` counts as outdated. The report
	// comes with the response to each heartbeat.
	MaxHealthAge = 5 * time.Second
	// statusRoundTrips extends the timeout of a status request, whose response may fill several flow-control windows.
	statusRoundTrips = 8
	// inspectedShards is the number of each group's shards for which a diagnosis asks the databases for their warnings.
	// For the other shards, it has the warnings that the nodes have read last.
	inspectedShards = 32

	// MaxLocalRanges is the number of ranges above which ReadLocalRecords gives up.
	MaxLocalRanges = 5000
	// indexPage is the number of index entries that one request reads: about 500 kB.
	indexPage int64 = 5000 // varies in [8, 5000]
	// readTimeout limits a read of records or of an index page, and the wait for the schedulers, so that a lost
	// quorum does not delay the result. readRoundTrips extends it for a node that is far from the replicas.
	readTimeout    = 2 * time.Second
	readRoundTrips = 8

	// countInterval is the least time between two inspections for the metric, plus countPerNode and countPerRange, so
	// that their share of a core and of the network stays about the same at every size.
	countInterval = 10 * time.Second // varies in [time.Second, 10 * time.Second]
	countPerNode  = 50 * time.Millisecond
	countPerRange = 500 * time.Microsecond
	// maxCountAge is the age at which counts are no longer exported. Prometheus considers a sample stale at this age.
	maxCountAge = 5 * time.Minute
)
