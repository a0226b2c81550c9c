// Package jepsen runs clusters of real cairn nodes while nemeses inject faults. It checks the history of the clients
// with the same checkers as the simulator, and writes a report.
//
// Start and Run use real processes, with one network namespace per node. A Scenario runs the same programs, workloads,
// nemeses and checks in virtual time, where a seed decides everything: see Draw, Player and Search.
package jepsen
