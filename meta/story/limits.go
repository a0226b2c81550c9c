package story

import "time"

// MaxEvents limits the events in a Log, to about 20 MB.
const MaxEvents = 50_000

// These times are in microseconds, like the times of events.
const (
	// skew is how far the record of a consequence may lie outside the records of its cause. They come from different
	// clocks, and a node records an event only after the fact.
	skew = int64(2 * time.Second / time.Microsecond)
	// settling is how long the connections to a node that has returned may still break, because attempts from the time
	// of its absence fail late. Nodes that join within this time have been started together.
	settling = int64(5 * time.Second / time.Microsecond)
	// aftermath is how long a cause may take to have its effects. It covers a node's time to stop, and the elections
	// after a failure. Similar events belong to one story until they pause for this long.
	aftermath = int64(30 * time.Second / time.Microsecond)
)

// maxNamedNodes limits the nodes that a line lists by name.
const maxNamedNodes = 4
