// Package sim simulates a whole cluster from one seed in one goroutine. It runs the product's stores (loops, log, state
// machine, snapshots) on nodes with simulated clocks, disks, network and processes, injects random faults, and checks
// the history of the clients. A run depends only on its Plan: the same plan gives the same trace.
//
// To draw a value means to choose it at random, from the seed. "The product" is Cairn's real code, as opposed to the
// simulator's stand-ins. True time is the simulated time, from which the clock of each node deviates.
package sim
