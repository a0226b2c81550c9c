// Package watchhub implements all watches of a node as one stepped state machine, the Hub: applied changes and client
// requests go in, responses and requests for data come out. A watch is a span and a revision. It continues from that
// revision whatever happens to the ranges that hold the span (RFC 5).
//
// # Parts
//
// A source is a watched range. The range's replica on this node feeds it (Applied), or a long-polling pull from a
// replica elsewhere. A cursor is a position in a span, with the watches at that position. Each part of a cursor lies in
// one source and has its own next revision. An attached part gets the events of its source through the source's index.
// A detached part pulls, or looks for its range. A stream with a slow reader parks its watches: the hub keeps only
// their spans and next revisions.
//
// A source keeps its recent events in memory, in its tail. The live cursor of a span has the watches that are up to
// date; other cursors join it when they have caught up.
//
// # Why no event is lost or duplicated
//
// Invariants: a source is complete below its next revision, for its span; a part has everything below its next,
// delivered or held; a cursor has delivered everything below the smallest next of its parts; a watch was sent every
// event from its start revision up to its own next, and none from there on. next only grows, and nothing below a
// watch's next is sent to it again. Hence:
//
//   - A part is attached only if it lies in the source's span and is not behind the source, or if the source's tail has
//     the events between. If the part is ahead, the source skips what the part has.
//   - Feeding a source first cuts off the span that its range has lost. The parts there continue from the source's
//     previous position, because the pass that split the range may show only some of what was written there. Then the
//     source is fed. Only then does its span grow, and its tail starts anew: a range that subsumed its neighbour lacks
//     the neighbour's earlier events.
//   - The span that a replica reports counts only if the replica is as far as the source: a lagging replica reports the
//     past.
//   - A gap in what a replica reports (a snapshot, previous versions that were not looked up, a full mailbox) is pulled
//     once by the source for all its parts. Later reports wait behind the gap.
//   - A page is complete for the part that it names, up to its Next. A different range ID in it means that the part now
//     lies there.
//   - A pull below the compaction mark ends each watch that lacks events there. A watch that starts at or above the
//     mark continues.
//   - A watch is parked with the first revision that was not sent. It resumes at the live cursor if that is not ahead
//     of it, or at another one, with the watches of its stream that were parked at the same revision of the same span.
//   - Progress reports the smallest position of a stream's watches, minus one, in order with the events.
//
// Events of one revision are in write order if they come from one range. If a transaction's keys were split into two
// ranges since, the events of the left range come first.
//
// # Bounds
//
// The constants in limits.go limit tails, the events that a cursor holds back, concurrent pulls, the queue of a stream
// and the work of a step. An idle watch of its own key takes about half a kilobyte (BenchmarkIdle). Created and
// Canceled are always sent: the reader of a client's requests pauses while too much waits to be sent to it.
package watchhub
