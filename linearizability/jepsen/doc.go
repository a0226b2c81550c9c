// Package jepsen runs clusters of real cairn nodes while nemeses inject faults. It checks the history of the clients
// with the same checkers as the simulator, and writes a report.
//
// Start and Run use real processes, with one network namespace per node. A Scenario runs the same programs, workloads,
// nemeses and checks in virtual time, where a seed decides everything: see Draw, Player and Search.
//
// A run consists of stages, each with its own keys and history. A stage consists of rounds. In a round, nemeses inject
// their faults, and later undo them, which is called the heal. Meanwhile clients run workloads and chores (see Chore).
// To draw a value means to choose it at random, from the seed.
package jepsen
