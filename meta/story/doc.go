// Package story folds the events of all nodes into stories: one line for each cause, such as "n3 failed; 8 shards have
// new leaders after 0.3 s". `cairn events` and the console both show its result.
//
// The package is a core: it has no goroutines, clocks or I/O. A caller adds the nodes' responses to a [Log], and calls
// [Log.Tell] with the present status of the cluster. Texts name nodes by ID, like all messages of the cluster.
//
// # The idea
//
// A node records only its own part of an incident, and the node that has failed records nothing. So the reader
// assembles a story, and it does so again from all events whenever it has new ones. First it finds the causes:
// operations, outages of nodes, the schedulers' moves, and requests. Each cause claims the consequences that it
// expects, such as "a hand-over of orders/3 in these two seconds". The remaining events join the story that has claimed
// them. An event that nothing explains gets a line, which it shares with similar events, unless it is known to be
// routine. A new kind of event is therefore visible until someone decides otherwise.
//
// Events cannot tell what has not happened. Whether a node is still down, and which shards still lack a leader or a
// quorum, comes from the diagnosis that `cairn status` shows.
//
// # Laws
//
//   - Each event is a step of exactly one story, or is routine.
//   - The order in which events are added, and duplicates, make no difference.
//   - A warning is never routine. A possible loss of data never shares a line with other kinds of events.
//   - If a log that may hold steps of a story could not be read, the story says "at least", and gives no duration
//     that depends on those steps.
//
// # Rejected alternatives
//
// One node could record finished stories. But that node may be the one that fails, and events must work without a
// quorum. An ID of the cause could travel with every message. But a failover has no sender, and the protocols would
// carry a field that only serves the display. An incremental fold would save work. But the log of a node that returns
// changes stories that seemed finished, and a complete fold is fast enough (see BenchmarkTell).
package story
