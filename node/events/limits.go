package events

const (
	// MaxEvents is the number of events that a node keeps for each track (a group of event kinds). It is enough to
	// record two failovers of 10,000 shards. The file holds up to twice as many, typically 3 MB.
	MaxEvents = 20_000
	// maxText limits each string of an event, because a database chooses the text of its errors.
	maxText = 512
	// eventOverhead is the memory of a kept event without its strings, in bytes: the struct, its place in the track,
	// and the rounding of allocations.
	eventOverhead = 272
	// moveOverhead and operationOverhead are the same for the optional parts of an event.
	moveOverhead      = 80
	operationOverhead = 144
)
