// Package txn is an abstract model of transactions that share ranges (docs/design/transactions.md). Its tests visit
// every state of small configurations, and show that the protocol fails if any one of its rules is removed.
//
// A range applies a command in one step, so the model has no replicas. It also omits splits, merges and leases, whose
// rules do not depend on the number of intents. TestModel in meta/txn covers those with the real code, in random runs.
//
//	go test ./linearizability/designs/txn -v          two transactions, and all mistakes
//	go test ./linearizability/designs/txn -v -large   also three transactions
package txn
