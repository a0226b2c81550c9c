// Package roles is a model of one shard with witnesses, observers and an in-sync set, of its range's Raft group,
// and of its lease. It consists of tests, and shares no code with the product. The tests show that the design keeps
// its guarantees, and that it breaks one without any of its rules.
//
//	go test -v                                            random runs of the design, then without each rule in turn
//	go test -v -run Design -runs 100000                   more runs
//	go test -v -exhaust                                   also visit all states of small configurations
//	go test -v -run Necessary/relay -first 7 -steps       print the steps of one run
//
// Raft is reduced to terms, logs of descriptors and atomic elections. A copy's log is a set of records, and is synced
// at once. There are no clocks: a timer may fire at any moment, so safety holds for every failover_after. A write does
// not check the lease, because a leader may be paused after that check. Lead and Confirm may arrive late and
// repeatedly, and a reload puts their members in force even later.
//
// A step is "wild" if it happens without a reason, like the removal of a healthy standby. Safety is checked with wild
// steps, progress without.
package roles
