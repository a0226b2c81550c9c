package cluster

import (
	"github.com/cairndb/cairn/internal/testnet"
)

// Namespaces is the capability to create one network namespace per node, connected by a bridge. The nemeses that
// partition the network need it.
const Namespaces Capability = "namespaces"

// Tap is the capability to create tap interfaces. Slow and lossy links are built on them, because tc netem is not
// available on every machine.
const Tap Capability = "tap"

// NoDatabase is the capability of a cluster whose nodes run only Cairn, without a database.
const NoDatabase Capability = "alone"

// Secure is the capability of a cluster that uses TLS and has users.
const Secure Capability = "secure"

// Capability is a feature of the machine or the cluster that some nemeses and chores need. They are skipped if the
// capability is missing.
type Capability string

// MissingCapabilities tests which capabilities this machine lacks, and returns them with the reasons.
func MissingCapabilities() map[Capability]string {
	missing := map[Capability]string{Virtual: needsVirtual}
	if err := testnet.Check(); err != nil {
		missing[Namespaces] = err.Error()
	}
	if err := testnet.CheckShape(); err != nil {
		missing[Tap] = err.Error()
	}
	return missing
}

// MissingOnLoopback returns the missing capabilities of a cluster without namespaces.
func MissingOnLoopback() map[Capability]string {
	const why = "nodes run on the loopback interface"
	return map[Capability]string{Namespaces: why, Tap: why, Virtual: needsVirtual}
}
