// Package virtual runs the programs of this module on simulated machines, in virtual time, and reproducibly from a
// seed. The programs are unchanged, from their function main down to the system calls.
//
//	 cairn start      shardkv serve      cairn node drain      the caller of Run
//	------------------------------------------------------------------------------
//	 Go's standard library and runtime, with the overlay of Build:
//	 one clock, a seeded scheduler, seeded randomness
//	------------------------------------------------------------------------------
//	 this package: the kernel, with processes, signals, files, disks and TCP
//
// Code under Run uses packages os, os/exec and net as usual. Absolute paths lead into a file system in memory, in which
// BinDir contains the programs. Only the caller of Run reaches real files, through relative paths.
//
// The kernel has no locks. Only one goroutine runs at a time, and goroutines switch only when they block, and before a
// lock, a send or a select.
//
// Computing takes no virtual time, so a simulation says nothing about throughput. docs/contributing/virtual-clusters.md
// describes the design and its limits.
package virtual
