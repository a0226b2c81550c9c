package statetable

import "time"

const (
	// pollInterval is the pause between two checks of a condition. Several cells share the CPU.
	pollInterval = 200 * time.Millisecond
	// requestTimeout limits one attempt. A commit waits for as long as too few standbys stream.
	requestTimeout = 5 * time.Second
	// refusalTTL is how long Cairn's scheduler does not choose a node again after its storage has refused a copy.
	refusalTTL = 2 * time.Minute
	// stampAge is the time of writing after which Cairn recognizes an older image of a copy (docs/design/shards.md).
	stampAge = 3 * time.Second
	// passingTime is the time in which a copy that is not held leaves a state. The kit stores its state once a second.
	passingTime = 1500 * time.Millisecond
	// lingerTime covers several attempts of Cairn to reach a copy, and several steps of its agent.
	lingerTime = 3 * time.Second
	// electionTime exceeds the default failover_after of a database with servers, and the start of a node.
	electionTime = 15 * time.Second
	// repairTime is the time in which a small copy catches up, unless it needs an operator.
	repairTime = 10 * time.Second
)
