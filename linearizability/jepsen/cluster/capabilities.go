package cluster

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"github.com/cairndb/cairn/internal/loopdisk"
)

// Namespaces is the capability to create one network namespace per node, connected by a bridge. The nemeses that
// partition the network need it.
const Namespaces Capability = "namespaces"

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
	if err := tryNamespaces(); err != nil {
		missing[Namespaces] = err.Error()
	}
	if err := tryTap(); err != nil {
		missing[Tap] = err.Error()
	}
	if err := findPostgres(); err != nil {
		missing[PostgresServers] = err.Error()
	}
	if err := loopdisk.Check(); err != nil {
		missing[BlockDevices] = err.Error()
	}
	return missing
}

// MissingOnLoopback returns the missing capabilities of a cluster without namespaces.
func MissingOnLoopback() map[Capability]string {
	const why = "nodes run on the loopback interface"
	return map[Capability]string{Namespaces: why, Tap: why, PostgresServers: why, Virtual: needsVirtual}
}

// tryNamespaces creates and removes a namespace and a bridge.
func tryNamespaces() (err error) {
	if os.Geteuid() != 0 {
		return errors.New("not root")
	}
	if _, err := exec.LookPath("ip"); err != nil {
		return errors.New("command ip (package iproute2) not found")
	}
	n := newNetwork("t" /* suffix */)
	defer func() { err = errors.Join(err, n.remove()) }()
	if err := n.make(1); err != nil {
		return fmt.Errorf("cannot create a namespace: %s", strings.TrimSpace(err.Error()))
	}
	return nil
}
