// Package freeport reserves TCP ports of 127.0.0.1 for servers that start later, or restart.
//
// A port that was found by listening on port 0 does not serve that purpose: as soon as it is closed, the kernel may
// give it to any other socket.
package freeport

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
)

var (
	tried atomic.Int64 // number of ports that this process has tried
	locks sync.Map     // references the UDP sockets of reserve, so that the garbage collector does not close them
)

// Reserve returns n addresses at which nothing listens. Until this process ends, no call in any process returns them
// again, and the kernel does not assign their ports. It is safe for concurrent use.
func Reserve(n int) ([]string, error) {
	var addresses []string
	var err error
	for failures := 0; len(addresses) < n; {
		if failures == portCount {
			return nil, fmt.Errorf("reserve a port from %d to %d: %w", firstPort, firstPort+portCount-1, err)
		}
		address := fmt.Sprint("127.0.0.1:", firstPort+(os.Getpid()*stride+int(tried.Add(1)))%portCount)
		if err = reserve(address); err != nil {
			failures++
			continue
		}
		addresses = append(addresses, address)
	}
	return addresses, nil
}

// ReserveRange is like Reserve for n consecutive ports. It returns the first of them.
func ReserveRange(n int) (first int, _ error) {
	for count := 0; count < n; count++ {
		addresses, err := Reserve(1)
		if err != nil {
			return 0, err
		}
		if port := int(netip.MustParseAddrPort(addresses[0]).Port()); port != first+count {
			first, count = port, 0
		}
	}
	return first, nil
}

// Address reserves one address, or fails the test.
func Address(t interface{ Fatal(...any) }) string {
	addresses, err := Reserve(1)
	if err != nil {
		t.Fatal(err)
	}
	return addresses[0]
}

// reserve locks a TCP port by binding the UDP port with the same number. All processes see this lock, and the kernel
// releases it when its owner exits. reserve fails if the TCP port is in use.
func reserve(address string) error {
	lock, err := net.ListenPacket("udp", address)
	if err != nil {
		return err
	}
	// Probe by dialing. A listener could outlive its Close in a child process that is between fork and exec.
	conn, err := net.DialTimeout("tcp", address, probeTimeout)
	if err == nil {
		err = errors.Join(fmt.Errorf("%s is in use", address), conn.Close())
	}
	if !errors.Is(err, syscall.ECONNREFUSED) {
		return errors.Join(err, lock.Close())
	}
	locks.Store(address, lock)
	return nil
}
