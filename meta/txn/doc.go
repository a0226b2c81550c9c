// Package txn coordinates transactions over several ranges of a keyspace, by two-phase commit. RFC 18 has the protocol and the reasons for its rules.
//
//	coordinator                anchor range (the first)         other ranges, in parallel
//	TxnPrepare           →     lock, compare
//	TxnPrepare           →                                      lock, compare
//	TxnResolve (commit)  →     write, unlock, store a record
//	TxnResolve           →                                      write, unlock
//	answer the client
//	TxnForget            →     delete the record
//
// The package does no I/O. An Executor sends the commands: node/router with goroutines, the simulator with events. meta/apply applies them.
package txn
