// Package rig runs Cairn, its agents and their servers as real processes, for tests. It needs Linux.
//
// The lower half knows only processes: [Build], [Start], [Output], [Poll] and [FindBug]. The upper half is a [Cluster]
// of machines on loopback addresses. Each [Machine] has a directory, and processes in three roles: [Node], [Agent] and
// [Server]. The tests of an agent embed both types, and add what is special about their database.
//
// # Laws
//
// When a test ends, its cluster checks three laws. The test does not ask for that.
//
//  1. Each acknowledged row is served or kept. The primary returns it, or it is in the files that cairn shard kept ls
//     lists. The other files of a machine count only if no primary answers, or if Cairn has reported a loss and the
//     machine has not returned since.
//  2. No event reports a failover or a loss that the test did not cause.
//  3. No node or agent has logged a panic, a data race or a violated invariant.
//
// A client records its rows with [Cluster.Acknowledged]. A test that destroys rows on purpose names them with
// [Cluster.MayLose].
//
// # Causes
//
// The rig knows what was done through it:
//
//   - A signal to a process explains a failover away from its machine, until a switchover to that machine proves it
//     healthy. Signals to two other machines explain it too, because a primary needs a majority.
//   - Files that were removed or replaced between [Machine.Kill] and the next start explain a lost copy.
//   - A command such as cairn shard recover explains what it announces.
//
// The test declares any other cause before it acts, with [Machine.MayFailOver], [Machine.MayLoseCopy] or
// [Cluster.MayReportLoss]. Two kinds of elections need no cause: those before [Cluster.Established], and those of a
// database that elects its own leader.
package rig
