// Package hosts resolves host names, and remembers the results. While DNS fails, the last known addresses serve, so a
// failover does not depend on a name server.
//
// Those addresses also serve if the name server denies that the name exists, as a misconfigured one does. Another
// machine may have such an address by then, so the caller must check who answers, for example by TLS or a password.
package hosts

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
)

// Resolver looks up host names. It is safe for concurrent use, and no method waits for the disk.
type Resolver struct {
	dir    string
	lookup func(ctx context.Context, host string) ([]string, error)

	mu    sync.Mutex
	names map[string]*name

	storing sync.Mutex // orders the writes to dir
}

// name is what a Resolver knows about one host name. Resolver.mu guards it.
type name struct {
	addresses []string      // of the latest look-up that has succeeded; never changed in place
	isStored  bool          // the directory has these addresses, or is getting them
	isOwn     bool          // this process has found them
	err       error         // of the latest look-up
	done      chan struct{} // closed when the present look-up ends; nil if there is none
	waitUntil time.Time     // callers stop waiting for that look-up then, if they can use the addresses
}

// Open returns a resolver that stores its results in a directory, with one file for each name. It creates the directory
// when it first needs it. If dir is empty or unusable, the results last only as long as the process.
func Open(dir string) *Resolver {
	r := &Resolver{dir: dir, lookup: net.DefaultResolver.LookupHost, names: map[string]*name{}}
	entries, _ := os.ReadDir(dir) // it may not exist yet
	for _, e := range entries {
		text, _ := os.ReadFile(filepath.Join(dir, e.Name())) // without it, the name is unknown
		addresses := slices.DeleteFunc(strings.Fields(string(text)), func(a string) bool { return !isAddress(a) })
		r.names[e.Name()] = &name{addresses: addresses, isStored: true}
	}
	return r
}

// Lookup returns the IP addresses of a host. If the look-up fails or is slow, it returns the last known addresses, and
// fails only if there are none. The error is then a *net.DNSError. The caller must not change the result.
func (r *Resolver) Lookup(ctx context.Context, host string) ([]string, error) {
	addresses, _, err := r.resolve(ctx, host)
	return addresses, err
}

// Substitute looks up a host for a program that would resolve the name itself. It returns the last known addresses if
// the look-up fails or is slow, and otherwise nothing.
func (r *Resolver) Substitute(ctx context.Context, host string) []string {
	if addresses, isCurrent, _ := r.resolve(ctx, host); !isCurrent {
		return addresses
	}
	return nil
}

// Known returns the last known addresses of a host name without a look-up. It returns nothing for an IP address. The
// order stays the same for as long as the set of addresses does.
func (r *Resolver) Known(host string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if n := r.names[host]; n != nil {
		return n.addresses
	}
	return nil
}

// Refresh starts a look-up of a host, and returns at once. Call it regularly for each host that a failover may need.
func (r *Resolver) Refresh(host string) {
	if host == "" || isAddress(host) {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.startLocked(host)
}

// Warning tells an operator that the latest look-up of a host has failed, or returns "".
func (r *Resolver) Warning(host string) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.names[host]
	if n == nil || n.err == nil {
		return ""
	}
	cause := n.err.Error()
	if e, ok := errors.AsType[*net.DNSError](n.err); ok { // its full text changes with each attempt
		cause = e.Err[strings.LastIndex(e.Err, ":")+1:]
	}
	text := fmt.Sprintf("cannot resolve host name %s (%s)", host, strings.TrimSpace(cause))
	if len(n.addresses) > 0 {
		text += ", so its last known address " + strings.Join(n.addresses, ", ") + " is used"
	}
	return text + ": repair DNS, or add the name to /etc/hosts"
}

// IsDenied reports whether the name server has answered the latest look-up of a host, and does not know the name.
// Another machine may then have the last known address.
func (r *Resolver) IsDenied(host string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.names[host] == nil {
		return false
	}
	failure, ok := errors.AsType[*net.DNSError](r.names[host].err)
	return ok && failure.IsNotFound
}

// Dial connects to a HOST:PORT over TCP. It tries the addresses that Lookup returns in turn.
func (r *Resolver) Dial(ctx context.Context, address string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	addresses, firstErr := r.Lookup(ctx, host)
	for i, a := range addresses {
		var dialer net.Dialer
		if left := len(addresses) - i; left > 1 {
			deadline, _ := ctx.Deadline()
			dialer.Timeout = max(minDialTimeout, time.Until(deadline)/time.Duration(left))
		}
		conn, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(a, port))
		if err == nil {
			return conn, nil
		}
		firstErr = cmp.Or(firstErr, err)
	}
	return nil, firstErr
}

// Listen listens at a HOST:PORT for TCP connections. Like net.Listen, it prefers an IPv4 address of the host.
func (r *Resolver) Listen(ctx context.Context, address string) (net.Listener, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	addresses, err := r.Lookup(ctx, host)
	if err != nil {
		return nil, err
	}
	ipv4 := slices.IndexFunc(addresses, func(a string) bool { return !strings.Contains(a, ":") })
	return net.Listen("tcp", net.JoinHostPort(addresses[max(ipv4, 0)], port))
}

func (r *Resolver) resolve(ctx context.Context, host string) (addresses []string, isCurrent bool, _ error) {
	if host == "" || isAddress(host) {
		return []string{host}, true, nil
	}
	r.mu.Lock()
	n := r.startLocked(host)
	done := n.done
	var impatience <-chan time.Time
	if len(n.addresses) > 0 {
		impatience = time.After(time.Until(n.waitUntil))
	}
	r.mu.Unlock()
	var hasEnded bool
	select {
	case <-done:
		hasEnded = true
	case <-impatience:
	case <-ctx.Done():
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(n.addresses) > 0 {
		return n.addresses, hasEnded && n.err == nil, nil
	}
	return nil, false, cmp.Or[error](n.err, &net.DNSError{Name: host, Err: "no answer from DNS", IsTimeout: true})
}

// startLocked starts a look-up, unless one is in progress.
func (r *Resolver) startLocked(host string) *name {
	if r.names[host] == nil {
		r.names[host] = &name{}
	}
	n := r.names[host]
	if n.done != nil {
		return n
	}
	n.done = make(chan struct{})
	n.waitUntil = time.Now()
	failure, _ := errors.AsType[*net.DNSError](n.err)
	switch {
	case failure != nil && failure.IsTimeout: // the name server is silent, so waiting would only delay each connection
	case n.isOwn:
		n.waitUntil = n.waitUntil.Add(answerWait)
	default:
		n.waitUntil = n.waitUntil.Add(firstAnswerWait)
	}
	go r.update(host, n)
	return n
}

func (r *Resolver) update(host string, n *name) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	found, err := r.lookup(ctx, host)
	r.mu.Lock()
	n.err = err
	n.isOwn = n.isOwn || err == nil
	if err == nil && !slices.Equal(slices.Sorted(slices.Values(found)), slices.Sorted(slices.Values(n.addresses))) {
		n.addresses = found
		n.isStored = false
	}
	mustStore := err == nil && !n.isStored && r.dir != "" && host != "localhost"
	n.isStored = n.isStored || mustStore
	close(n.done)
	n.done = nil
	r.mu.Unlock()
	if mustStore && r.store(host) != nil {
		r.mu.Lock()
		defer r.mu.Unlock()
		n.isStored = false // the next look-up tries again
	}
}

// store replaces the file of a host atomically.
func (r *Resolver) store(host string) error {
	r.storing.Lock()
	defer r.storing.Unlock()
	if err := os.Mkdir(r.dir, 0o700); err != nil && !os.IsExist(err) {
		return err
	}
	path := filepath.Join(r.dir, host)
	f, err := os.Create(path + "~")
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(f, strings.Join(r.Known(host), " "))
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	return os.Rename(f.Name(), path)
}

func isAddress(host string) bool {
	_, err := netip.ParseAddr(host)
	return err == nil
}
