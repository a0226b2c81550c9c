// Package txn coordinates transactions over several ranges of a keyspace, by two-phase commit.
// docs/design/transactions.md has the protocol and the reasons for its rules.
//
//	coordinator                anchor range (the first)         other ranges, in parallel
//	TxnPrepare           →     lock, compare
//	TxnPrepare           →                                      lock, compare
//	TxnResolve (commit)  →     write, unlock, store a record
//	TxnResolve           →                                      write, unlock
//	answer the client
//	TxnForget            →     delete the record
//
// The coordinator cuts a transaction into one part for each range. A range that prepares its part stores an intent: all
// of the part's locks and operations, and a ceiling, which the range's revision does not reach until the intent is
// resolved. The transaction commits at or just above the highest ceiling. The anchor keeps a record of the commit until
// all ranges have resolved their intents; an abort needs none.
//
// Transactions whose locks do not conflict share a range, which executes them in the order of their revisions.
//
// The package does no I/O. An Executor, such as that of node/router, sends the commands. meta/apply applies them.
//
// # Reads
//
// The package also implements consistent reads over several ranges of a keyspace. A Read is a state machine without
// I/O: Next returns the requests to send, and Answer takes the responses. node/router drives it with goroutines, the
// simulator with events.
//
// A read of the newest state has three phases:
//
//  1. Block. The reader asks the leaders of all ranges of the span, in parallel, for a write barrier, which holds back
//     all later proposals of the range. A leader grants the barrier once all earlier proposals are applied, and returns
//     the range's revision and span (raftgroup/barrier.go).
//  2. Raise. Once the granted spans cover the read's span, let R be the largest of the revisions. The reader asks each
//     leader to propose, through its barrier, that the range's revision be raised to R. The leader does so if the
//     barrier has held without interruption and in the same term. That ends the barrier, and the delayed proposals
//     follow in the log. Writers wait for about one round trip.
//  3. Read. Once all raises are applied, the reader reads every range at R. This may take any time: the data at R is
//     the state of all ranges at one moment, and never changes.
//
// If a raise fails or is not answered, the read starts again. Raises that took effect are harmless.
//
// Why this is one moment. Let t be the time when the reader receives the last grant. Consider a range whose raise was
// applied as log entry k, which the leader of term T proposed after t. The grant says that this leader had applied its
// log up to an index g. Between g and k, the log contains only raises through other barriers and empty Raft entries,
// because the barrier held back everything else, and no other leader appends entries of term T. The raise is committed,
// so this part of the log is final, regardless of later leaders. The argument needs neither clocks nor leader leases.
// It follows:
//
//   - The read contains all entries up to g, since R is at least the range's revision at g.
//   - The read contains no entry after k, since the raise brings the range to at least R, and revisions only grow.
//   - A write up to g was known to be committed at the grant, so before t. A write after k was proposed, and therefore
//     committed, after t. No client gets a response to a write, or reads it, before it is committed.
//
// So each write takes effect when a leader first knows that it is committed, the read takes effect at t, and it returns
// exactly the writes of all ranges that took effect before t. Reads and writes of a single range have the same
// linearization points. Together that is one order consistent with real time: strict serializability. A write that was
// answered before the read began is visible, and a write that began after the read's response is not.
//
// Why a second read at R returns the same. Entries after k have revisions above R, in this range and in those split off
// later (the right part of a split continues at the left part's revision, a merged range at the larger one). Compaction
// may remove the data; then the read returns an error.
//
// Faults. None of these cause a wrong result, only a delay:
//
//   - A deposed leader may grant a barrier, but its raise is never committed.
//   - If the leader fails between grant and raise, its successor does not know the barrier, and rejects the raise.
//   - A raise through an expired barrier is rejected, even if no write happened.
//   - A second request of the same attempt may replace an expired barrier, and the raise would succeed. So the read
//     starts again if two grants of a range differ, or if a request for a barrier was not answered.
//   - If the response to a raise is lost, the raise may have been applied. The read starts again.
//   - A range that splits before the grant returns its smaller span, and the reader blocks the rest. After the grant,
//     splits wait.
//   - The barriers of a failed reader expire after raftgroup.BarrierDuration.
//
// A range that has prepared a transaction over several ranges grants no barrier: the transaction may be visible in
// other ranges already. The reader then releases its barriers, so that it holds up no transaction while it waits, and
// chooses R with a separate transaction. It does the same if its barriers expire repeatedly before it has
// raised the ranges, as they do over slow links.
//
// If clocks differ, R may be ahead of a leader's clock. The revisions of its range then grow one by one from R.
//
// A read at a given revision needs no barrier, because data at a revision never changes. A range that has not reached
// the revision is raised to it first, unless the revision is in the future.
package txn
