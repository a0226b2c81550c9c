// Package routing leads clients to the primary of a shard.
//
// A [Router] holds the virtual IP addresses of a copy while that copy has the lease, and runs the operator's hook for
// each change of its [Role]. An agent implements [Copy], and calls [Start] once for each copy. Virtual IP addresses
// work only on Linux.
package routing
