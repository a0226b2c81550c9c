package rest

import "time"

// Limits and intervals, each with its reason.
const (
	// callTimeout limits a request other than a stream, because HTTP clients state no deadline. The slowest calls, such
	// as dropping a large keyspace, continue when they are repeated.
	callTimeout = time.Minute
	// writeTimeout is how long a client may read nothing of a stream before it is dropped: longer than a network's
	// recovery from lost packets.
	writeTimeout = 30 * time.Second
	// eventsInterval is the pause between two requests for new events, each of which reaches all nodes.
	eventsInterval = time.Second
)
