// Package tasks orders and paces the work of an agent on one copy.
//
// [Calls] runs Cairn's calls one at a time, and one background task between them, which leads or follows. A task waits
// for its server with [Poll], [Wait] and [RunWatched], and spaces out expensive attempts with a [Pacer]. It returns the
// result of [Refuse] if another attempt cannot help. It publishes what it observes in a [Guarded] value, so that the
// status of the copy never waits for the task.
package tasks
