// Package store runs the replicas of one node. It stores them in one engine, divides them among several event loops,
// and carries out the effects of these loops.
//
//	                 events                       effects
//	transport ─┐                              ┌─► messages: one frame per node and pass
//	requests  ─┼─► mailbox ─► worker: Step ───┼─► appends:  one sync of the log per pass ─► syncer ─► Durable
//	timers    ─┘      ▲                       ├─► applies:  one unsynced batch ─► applier ─► Applied, outcomes
//	                  └── Durable, Applied ◄──┴─► reads, failures ─► waiters
//
// Each loop has three goroutines. The worker steps the loop and never waits for a sync. The syncer waits until the log
// is durable. The applier evaluates committed commands. All decisions are made in raftgroup and meta/apply; this
// package does the I/O.
//
// Order: new entries go to the log segments (tails.go). All other state goes to the engine, and a new term or vote is
// durable there before the entries that follow it are written. A loop's appends are reported durable in the order of
// their sequence numbers. A crash keeps a prefix of the engine's WAL, so a truncation or an applied index never
// survives without the earlier writes to the engine.
//
// Errors: an engine error is final. The store stops, leaves the data on disk as it is, and calls Config.OnFatal.
// Pending writes end with base.Ambiguous.
//
// Where to read:
//
//	a write          store.go (Enqueue), mailbox.go, worker.go, append.go, syncer.go, applier.go, waiters.go
//	a read           lease.go, reads.go
//	the Raft log     tails.go, logstore.go, expiry.go
//	leader leases    support.go, lent.go
//	replicas         replica.go, split.go, merge.go, snapshots.go
//	watches          events.go, changes.go
//	transactions     txns.go, parked.go
//	the simulator    executor.go, stepped.go
package store
