// Package splits is a model of shards that split, merge, move and fail over, with four nodes and five keys. It
// consists of tests, and shares no code with the product. The tests show that the protocol of docs/design/splits.md
// keeps its guarantees, and that it breaks one without any of the rules in mistakes_test.go.
//
//	go test -v                                            random runs of the design, then without each rule in turn
//	go test -v -run Design -runs 20000                    more runs
//	go test -v -run Necessary/noYield -first 7 -steps     print the steps of one run
//
// These invariants hold after every step:
//
//	one leader  no two copies may serve the same key
//	loss        a copy that may serve has every acknowledged write of its keys (async: unless a failover lost it)
//	majority    every acknowledged write is on a majority of disks, including a lost one (other kinds: on one disk)
//	epoch       each new leader of a key has a higher epoch
//	set aside   async: a split deletes no write that a failover has lost
//	salvage     a recovery deletes no acknowledged write of which a voter has a usable copy
//
// Then the faults end, except for one lasting fault, and the model checks progress: a client with an old map writes
// every key, every voter has a whole copy, and no outdated copy or claim is left.
//
// There are no clocks. A range is its list of committed descriptors. Elections are atomic, and end the lease. Commands
// are delayed or lost, and the index lags. A move swaps a voter in one step. The two leaders of a merge may be on
// different nodes, which includes the product's case of one node.
package splits
