// Package maintenance implements what etcd calls maintenance: alarms, the compaction of history, hashes and snapshots.
// It also checks the consistency of a cluster, and recovers the stores of a cluster that has lost a majority.
package maintenance
