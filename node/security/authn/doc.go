// Package authn establishes who is at the other end of a connection (docs/how-to/security.md,
// docs/design/security.md). Package authz decides what that caller may do.
//
// Credentials is the local half. It exists from the start of a node, holds its keys, and secures the connections that
// the node accepts (accept.go) and those between nodes (peer.go). It never waits for the cluster.
//
// Authority is the cluster's half. It exists once the node is a member, keeps Credentials up to date with the records
// in `sys` (sync.go), signs certificates (sign.go), and serves the operators' commands.
//
// # Nodes know each other by their keys
//
// A node's key never changes, and is in its record. A peer that knows the record compares keys, and ignores the
// certificate. So nodes find each other after any outage, however many certificates have expired and whatever their
// clocks show, and a stolen CA cannot forge a known node. The certificate is for clients, and for peers that have not
// heard of the node yet: such peers refuse the node once its certificate has expired.
package authn
