// Package txn coordinates transactions over several ranges of a keyspace, by two-phase commit. RFC 18 has the protocol
// and the reasons for its rules.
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
// Transactions whose locks do not conflict share a range, which executes them in the order of their revisions (RFC 33).
//
// The package does no I/O. An Executor sends the commands: node/router with goroutines, the simulator with events.
// meta/apply applies them.
package txn
