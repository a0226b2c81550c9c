//go:build !linux

package routing

import (
	"errors"
	"net"
	"net/netip"
)

var errNotLinux = errors.New("virtual IP addresses work only on Linux")

// CheckAddress fails on this system.
func CheckAddress(netip.Addr) error { return errNotLinux }

// CheckCapability fails on this system.
func CheckCapability() error { return errNotLinux }

type binding struct{}

func locate(netip.Addr) (*binding, error) { return nil, errNotLinux }

func (*binding) add() error                                      { return errNotLinux }
func (*binding) remove() error                                   { return errNotLinux }
func (*binding) announce() error                                 { return errNotLinux }
func (*binding) resetConnections() error                         { return errNotLinux }
func (*binding) probe() (net.HardwareAddr, error)                { return nil, errNotLinux }
func (*binding) probeWhileHeld() (net.HardwareAddr, error)       { return nil, errNotLinux }
func (*binding) isNeighbour(net.HardwareAddr, []netip.Addr) bool { return false }
