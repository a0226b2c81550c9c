package server

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// slowCallThreshold is the duration from which a client's request is recorded as a slow-request event. It is longer
	// than a failover. slowCallInterval is the minimum time between two such events for one method, so that the event
	// log covers hours.
	slowCallThreshold = 500 * time.Millisecond
	slowCallInterval  = 10 * time.Second // varies in [time.Millisecond, 10 * time.Second]
	// serverBufferBytes is the size of a connection's write buffer. With small puts from 256 clients on
	// 8 connections and two cores, 128 KiB was 4 % faster than gRPC's 32 KiB. 64 KiB is a compromise with memory usage.
	serverBufferBytes = 64 << 10 // varies in [1 << 10, 64 << 10]
	// serverStreams limits the concurrent streams of a connection. etcd has no limit.
	serverStreams = 1 << 14
	// streamWorkers is the number of goroutines that gRPC reuses for calls. A new goroutine must grow its stack, which
	// takes a fifth of the CPU of a get. A call that finds no free worker gets a new goroutine, and does not wait. Each
	// open stream may occupy a worker. With 512 clients on three nodes, 64 workers gave only part of the gain.
	streamWorkers = 256 // varies in [1, 256]
	// clientKeepAliveMin is the minimum interval of a client's pings. etcd's default (--grpc-keepalive-min-time).
	clientKeepAliveMin = 5 * time.Second
	// firstBytesTimeout limits how long a new connection may stay silent. Clients send at once, and lost packets are
	// retransmitted within seconds. undecidedConnections limits the silent connections, some KiB each; further ones are
	// closed.
	firstBytesTimeout    = 10 * time.Second
	undecidedConnections = 1 << 14
	// undecidedPerHost keeps one host from taking all of undecidedConnections.
	undecidedPerHost = undecidedConnections / 8
	// refusalTimeout limits the attempt to tell a client of plain HTTP that it needs TLS: one round trip.
	refusalTimeout = time.Second
	// ConnectionAge is the age at which a secure node asks a client to send new calls on a new connection. A client
	// that has replaced its certificate this long before the old one expires loses no call.
	ConnectionAge = time.Hour
	// acceptPauseMin and acceptPauseMax limit the pause before accepting connections again after running out of file
	// descriptors, as in net/http.
	acceptPauseMin = 5 * time.Millisecond
	acceptPauseMax = time.Second
	// httpHeaderTimeout and httpHeaderBytes limit the header of an HTTP request. httpHeaderBytes also limits the
	// metadata of a gRPC call. httpIdleTimeout limits the idle time of a connection: longer than the interval between
	// scrapes or probes.
	httpHeaderTimeout = 10 * time.Second
	httpHeaderBytes   = 64 << 10
	httpIdleTimeout   = 3 * time.Minute
	// headerFieldsMax limits the fields of a header, each of which takes about 100 bytes even if it is empty. Apache
	// and Envoy permit 100.
	headerFieldsMax = 128
	// connBacklogBytes limits the responses that the client of a connection has not read yet. It fills a link of
	// 100 MB/s with a round trip of 300 ms.
	connBacklogBytes = 32 << 20
	// connAllowanceBytes is how much of its backlog a connection may use although that of the node is full. It is
	// enough for the usual values and events, and less than the kernel buffers for a socket.
	connAllowanceBytes int64 = 256 << 10 // varies in [0, 256 << 10]
	// smallResponseBytes is the size up to which a response does not count against the backlog, because it is smaller
	// than the call's own overhead. So leases, locks and health checks never wait.
	smallResponseBytes = 4 << 10 // varies in [64, 4 << 10]
	// responseWeightMax is the most that one response counts against its connection, so that a huge response does not
	// delay all others.
	responseWeightMax = connBacklogBytes / 4
	// httpResponseCopies is the memory of a response over HTTP, in multiples of its size: the message, and its JSON.
	httpResponseCopies = 3
	// A client is stalled if it has not read responseChunkBytes within stallTimeout. That is ten slow round trips, and
	// less than the timeout of the other clients' requests that wait for the memory. While such requests wait, the node
	// checks for stalled clients every stallCheckInterval.
	responseChunkBytes = 32 << 10 // varies in [512, 32 << 10]
	stallTimeout       = 3 * time.Second
	stallCheckInterval = 250 * time.Millisecond
	// slowReadTime is how long a client must keep reading before its unread responses are set aside, where they
	// do not make the responses of other clients wait. A client that does not read stops making progress much sooner,
	// when its buffers are full.
	slowReadTime = time.Second
	// requestWaitMax limits each wait of a request for room. It is enough for a full line on a slow disk.
	requestWaitMax = time.Minute
	// pausePoll is how often a large request checks whether the store still lags. A compaction takes much longer.
	pausePoll = 50 * time.Millisecond
	// slowSendTime is how long a client may take to send a request before it must make way for others. sendTimeout
	// limits that time altogether: the largest write then needs 26 kB/s.
	slowSendTime = time.Second
	sendTimeout  = time.Minute
	// httpRequestCopies is the room of a request over HTTP, in multiples of its body, which is decoded twice.
	httpRequestCopies = 2
	// httpStreamMessageBytes limits a message of a WebSocket or of a stream over HTTP. It holds a watch's two keys.
	httpStreamMessageBytes = 64 << 10
	// A transaction is charged txnPartBytes for each nested message if it has more than freeTxnParts, which is more
	// than it can have without nested transactions. It may have maxTxnParts, which take about 10 MB when they are
	// decoded, or txnPartsPerOp for each operation that Config.MaxTxnOps permits: a comparison and two branches.
	txnPartBytes  = 64
	freeTxnParts  = 1 << 10
	maxTxnParts   = 1 << 16
	txnPartsPerOp = 5
	// scrapesInFlight limits concurrent scrapes of the metrics: two Prometheus servers, and some manual requests.
	scrapesInFlight = 4
	// MaxMetricsKeyspaces limits the keyspaces, and the shard groups, that have their own series: about 1,200 series,
	// twice as many as all others of a node.
	MaxMetricsKeyspaces = 50
	// healthRoundTrips extends service.HealthTimeout on slow links: the read may be sent to a former leader, and wait
	// for the next one.
	healthRoundTrips = 4
	// requestRoundTrips extends the time-out of a request on slow links. A transaction over several ranges that must
	// attach leases first runs its protocol twice.
	requestRoundTrips = 20
	// gatewayPipeBytes is the buffer between the JSON gateway and the gRPC server in the same process: about one
	// flow-control window.
	gatewayPipeBytes = 256 << 10 // varies in [4 << 10, 256 << 10]
	// gatewayWindowBytes limits the messages of a stream that the gateway has received, but not yet written.
	gatewayWindowBytes = 64 << 10
	// fenceWait is how long a client request waits on a node that may not serve yet. A restarted node serves after some
	// tens of milliseconds, or after an election if it was the leader of `sys`.
	fenceWait = time.Second
	// joinWait is how long a client request waits on a node that is joining. Three nodes started together need about
	// 250 ms; the rest is a margin for loaded machines. It is below etcdctl's command timeout of 5 s, so that the user
	// sees what the node is waiting for.
	joinWait = 4 * time.Second
	// goAwayDelay is how long a stopping server with active clients still admits requests: a slow round trip.
	goAwayDelay = 500 * time.Millisecond
	// streamEndGrace is how long a stopping server waits for its clients to receive the end of their streams: a few
	// round trips.
	streamEndGrace = time.Second
)
