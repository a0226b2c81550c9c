package dial

import "time"

// Intervals and time-outs, each with its reason.
const (
	// pingInterval is the silence after which a connection with calls gets a ping. Leases and elections do not depend
	// on it, so it is long enough to cost nothing.
	pingInterval = 10 * time.Second
	// pingTimeout limits the wait for any byte after a ping. It is also the TCP_USER_TIMEOUT of a client, without which
	// the backoff of TCP's retransmissions would stall a connection long after a partition has ended.
	pingTimeout = 3 * time.Second
	// clientAckTimeout is the TCP_USER_TIMEOUT of a server. It is etcd's default (--grpc-keepalive-timeout).
	clientAckTimeout = 20 * time.Second
	// never is the interval of gRPC's own pings. It is finite, because only then does gRPC set TCP_USER_TIMEOUT.
	never = 100 * 365 * 24 * time.Hour
)
