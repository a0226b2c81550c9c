package rest

import "time"

// Limits and intervals, each with its reason.
const (
	// callTimeout limits a request other than a stream, because HTTP clients state no deadline. The slowest calls, such
	// as dropping a large keyspace, resume their work if the client repeats them after a timeout.
	callTimeout = time.Minute
	// writeTimeout is how long a client may read nothing of a stream before it is dropped: longer than a network's
	// recovery from lost packets.
	writeTimeout = 30 * time.Second
	// largeEventBytes is the size of a message, before JSON, that takes about a millisecond to encode. A node encodes
	// largeEventsAtOnce of them at a time, so that a thousand new streams of routes cannot take all its cores.
	largeEventBytes   = 4 << 10
	largeEventsAtOnce = 1
	// eventsInterval is the pause between two requests for new events, because each request is sent on to all nodes.
	eventsInterval = time.Second
)
