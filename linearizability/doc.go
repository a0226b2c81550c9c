// Package linearizability checks the guarantees that Cairn gives to clients. It defines histories, workloads and
// checkers. Two drivers use them: linearizability/sim simulates a whole cluster from a seed in one goroutine, and
// linearizability/jepsen runs real processes under faults.
//
// Workloads generate requests. Each checker tests one property of a finished history, some with porcupine and the model
// in package models. docs/contributing/testing.md describes how to add a workload or a checker.
package linearizability
