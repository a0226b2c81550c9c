// Package placement runs the schedulers, which decide where replicas and leaders go (docs/design/placement.md).
//
// The index consists of the range `root` and the ranges of `meta`. The leader of each index range runs one scheduler
// (package meta/scheduler), which places all ranges that this index range lists. This package runs the schedulers
// (runner.go). It feeds them the index (index.go), the state of the nodes, and the stored policies and operations
// (stored.go), and sends their requests.
//
// Every node also answers the schedulers on other nodes: it accepts or rejects replicas (admission.go), and reports on
// the ranges that it leads (node/ranges). This package itself decides nothing and stores nothing. A scheduler ends when
// its node loses leadership of the index range, and its successor starts from the stored state.
package placement
