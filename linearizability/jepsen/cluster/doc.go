// Package cluster runs the cluster under test: its nodes, its network and its database, either as real processes or on
// simulated machines.
//
// A Cluster offers single actions, such as killing a process, cutting a link or running a command, and the checks that
// the cluster is healthy. The packages nemesis and chore combine these actions. They report a broken guarantee with
// Cluster.RecordViolation, and package jepsen collects the violations after each stage.
//
// Depending on its Config, a cluster also has a ShardGroup with an Audit of its descriptors, and a Cutter that splits
// and merges shards.
package cluster
