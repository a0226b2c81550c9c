// Package shards manages the copies of shards on this node: it tells the database which copies to open, follow and
// drop, and which of them leads.
//
// meta/shards/leadership decides the steps, one copy at a time. A copy without work has no goroutine and no timer, so
// idle shards cost nothing.
//
//	copy.go      the loop of one copy; start here
//	steps.go     follow, lead, propose
//	fence.go     both sides of Fence
//	handover.go  planned changes of the leader
//	reshard.go   the leader's side of splits and merges
//	insync.go    changes of the in-sync set
//	obstacles.go which copies could not take over
//	failover.go  how long to wait for an unresponsive leader
//	policy.go    conversion to an in-sync set, and never_lead
//	claim.go     which range owns the data of a shard, and its deletion
//	outdated.go  cuts or drops a copy whose shard has split, merged or moved
//	holders.go   asks whether other nodes hold the keys of such a copy
//	overlap.go   keeps the copies of a partitioned group from overlapping
//	recovery.go  before and after cairn recover
//	replace.go   restores and upgrades
//	monitor.go   reads the status of a storage, and paces its copying
//	triggers.go  starts automatic splits and merges
//	backups.go   takes backups; backups_request.go has the requests of operators
//	status.go    answers for node/ranges and node/placement
//	inspect.go   answers for operators
//	configure.go settings and health, for node/configsync
//	agent.go     a storage in another process
//	dataless.go  groups whose shards have owners, but no data
//	service.go   an owner in another process
package shards
