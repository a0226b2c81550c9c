// Package watchhub implements all watches of a node as one state machine without I/O, the Hub. It takes applied changes
// and client requests, and returns responses and requests for data. A watch consists of a span and a revision. It
// continues from that revision whatever happens to the ranges that hold the span (docs/design/watch.md).
//
// # Terms
//
//   - A source is a watched range. The range's replica on this node feeds it with events (Applied). Without a local
//     replica, the source pulls: it long-polls a replica on another node for pages of events.
//   - The tail of a source is its cache of recent events.
//   - A cursor is a position in a span, shared by the watches at that position. The live cursor of a span has the
//     watches that are up to date; other cursors join it when they have caught up.
//   - A part is the piece of a cursor that lies in one range, and has its own next revision. An attached part gets its
//     events from its source. A detached part pulls the events that it lacks. A lost part does not know its range yet.
//
// A stream whose client reads slowly parks its watches: the hub keeps only their spans and next revisions, and resumes
// them later.
//
// # Why no event is lost or duplicated
//
// Sources, parts and watches each have a next revision, which only grows. A source has seen all events of its span
// below its next. A part has delivered or holds all events below its next. A cursor has delivered all events below the
// smallest next of its parts. A watch was sent exactly the events in [start revision, next). These rules maintain the
// invariants:
//
//   - A part is attached only if it lies in the source's span and is not behind the source, or if the source's tail has
//     the events between. If the part is ahead, the source skips what the part has.
//   - When a range shrinks, its source is narrowed before it is fed. The parts outside the new span continue from the
//     source's previous position, because the report of the split may have only some of their events. When a range
//     grows, its source is widened after it is fed, and its tail is reset, because the tail lacks the earlier events of
//     the subsumed neighbour.
//   - The span that a replica reports is used only if the replica has reached the source's revision, because a lagging
//     replica reports an outdated span.
//   - A gap in what a replica reports (a snapshot, previous versions that were not looked up, a full mailbox) is pulled
//     once by the source for all its parts. Later reports wait behind the gap.
//   - A page has all events of its span below its Next. If it names a different range than expected, the part has moved
//     to that range.
//   - A pull below the compaction mark ends each watch that lacks events there. A watch that starts at or above the
//     mark continues.
//   - A parked watch remembers the first revision that was not sent. It resumes at the live cursor, unless that cursor
//     is ahead. In that case it catches up at another cursor, together with the watches of its stream that have the
//     same span and revision.
//   - Progress reports the smallest position of a stream's watches, minus one, in order with the events.
//
// Events of one revision are in write order if they come from one range. If a transaction's keys were split into two
// ranges since, the events of the left range come first.
//
// # Bounds
//
// The constants in limits.go limit tails, the events that a cursor holds back, concurrent pulls, the queue of a stream
// and the work of a step. An idle watch that shares its key with no other takes about half a kilobyte.
// Created and Canceled responses are queued even if the stream is full. The hub's owner bounds them by not reading a
// client's requests while too much waits to be sent to that client.
package watchhub
