// Package router finds the range of a key and its leader, and routes requests there.
//
// A write goes to the leader's node, which proposes it and responds when it is applied. A linearizable read is served
// by the local replica if there is one. A leader with a lease answers at once. Any other replica asks the leader which
// log index it must apply first (ReadIndex), with one request for all reads of a batch. If that replica lags, the
// read goes to the leader. Without a local replica, it goes to a node that has one.
//
// Requests to another node share a stream (requests.go). Requests that arrive while a batch is being sent form the next
// batch. All other calls between nodes are unary gRPC; OnLeader and Conn route them to the right node.
//
// A request that certainly had no effect (no leader, wrong range, never sent) is repeated until the caller's context
// ends. A write that was sent but not answered fails with base.Ambiguous and is never repeated here, unless it only
// publishes descriptors. An unanswered read is repeated.
package router
