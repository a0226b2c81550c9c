// Package jepsen runs clusters of real cairn nodes while nemeses inject faults. It checks the history of the clients
// with the same checkers as the simulator, and writes a report.
//
// cluster.Start and Run use real processes, with one network namespace per node. A Scenario runs the same programs,
// workloads, nemeses and checks in virtual time, where a seed decides everything: see Draw, Player and Search.
//
// A run consists of stages, each with its own keys and history. A stage consists of rounds. In a round, nemeses inject
// their faults, and later undo them, which is called the heal. Meanwhile clients run workloads and chores.
// To draw a value means to choose it at random, from the seed.
//
// This package plans the runs, drives the clients and writes the reports. Package cluster provides the cluster under
// test. The packages nemesis and chore act on it, and do not import each other.
package jepsen
