// Package shards manages the copies of shards on this node: it tells the database which copies to open, follow and
// drop, and which of them leads.
//
// meta/shards/leadership decides the steps, one copy at a time. If the database elects its own leaders,
// meta/shards/selfelecting does. A copy without work has no goroutine and no timer, so idle shards cost nothing.
//
// # Structure
//
// Start reading at copy_loop.go. In the following lists, a part calls only the parts after it, except through the
// interfaces driver and statusReader, and the functions registry.newCopy and localCopy.onLeading.
//
// These parts work with many copies:
//
//	shards.go          Shards, which connects the parts, and passes the node's events to the copies
//	shards_peers.go    requests of other nodes
//	shards_handover.go requests for another leader
//	shards_inspect.go  answers for operators; shards_{backups,kept,reshard}.go have their requests
//	shards_status.go   answers for node/ranges, node/placement, node/configsync and cairn recover
//	upstream.go        when the copies of a foreign primary may move
//	agent.go           a storage in another process (package agentclient)
//	service.go         an owner in another process, for a group whose shards have no data
//	drain.go           moves the leaders away before a node or a storage stops
//	monitor.go         reads the status of a storage, and paces its copying
//	addresses.go       tells the copies that another node's database has a new endpoint
//	raft_storage.go    presents the members of a database that elects its own leaders as copies
//	vitals.go          reads the vitals of a storage, and adds the node's findings, for the heartbeat
//	stamper.go         advances the stamps of a storage's copies, and notices if its disk hangs or is slow
//	triggers.go        starts automatic splits and merges
//	resharder.go       the leader's side of splits and merges; attempt*.go have the steps of one
//
// A localCopy is one copy:
//
//	copy_loop.go       chooses the next step, and retries it
//	copy_steps.go      follow, lead, propose
//	copy_inspect.go    describes the copy to operators
//	copy.go            connects the features, and passes events to them
//
// Each feature of a copy is a struct, whose state only its own files use:
//
//	member*.go         all steps of a copy whose database elects its own leaders
//	succession.go      how the former leaders have ended
//	backups.go         takes backups
//	policy.go          conversion to an in-sync set, and never_lead
//	cut.go             prepares and stops for a split or merge
//	handover.go        planned changes of the leader
//	fence.go           both sides of Fence
//	probe.go           notices that other nodes cannot connect to the database
//	insync.go          changes of the in-sync set
//	blockage.go        waits for a leader that is alive but serves no requests, and may depose it
//	laggards.go        notices followers that lag and make no progress
//	floor.go           records that followers of an asynchronous shard are too stale to lead
//	successors.go      asks whether the other copies could take over
//	conditions.go      what is wrong with the copy, for the schedulers
//	replacement.go     restores and upgrades
//	rebuild.go         sets a follower aside, so that it copies the leader again
//	cleanup*.go        cuts or drops a copy whose shard has split, merged or moved, and so ends overlaps
//	retirement.go      gives up a member of such a database, once its leader agrees
//	rollback.go        notices that a copy's data was replaced by an older version
//	claim*.go          which range owns the data of a shard
//	registration.go    the copy's entry in the registry
//
// All of them build on these:
//
//	registry.go        finds copies by range, shard or span
//	state*.go          what the features of a copy share; capability.go checks what its storage can do
//	kept.go            sets a copy aside, and salvages its keys
//	host*.go           the store, the index, the policies, and how long to wait for an unresponsive leader
//	unhealthy.go       the copies that clients should avoid
//	group.go           the storage of a shard group; group_progress.go limits its slow calls
//
// To add a feature, write a struct that holds its state and the features that it needs, and add it to newLocalCopy. If
// it takes steps, add a leadership.Action, and a case to localCopy.carryOut.
package shards
