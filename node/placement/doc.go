// Package placement runs the schedulers, which decide where replicas and leaders go (docs/rfc/0004-placement.md).
//
// Each index range, root or a range of meta, has a scheduler on its leader: a Scheduler of meta/scheduler, which
// decides for all ranges listed there. This package runs the schedulers (runner.go). It feeds them the index
// (index.go), the state of the nodes, and the stored policies and operations (stored.go), and sends their requests.
//
// Every node also answers the schedulers on other nodes: it accepts or rejects replicas (admission.go), and reports on
// the ranges that it leads (node/ranges). This package itself decides nothing and stores nothing. A scheduler ends when
// its node loses leadership of the index range, and its successor starts from the stored state.
package placement
