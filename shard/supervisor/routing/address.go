package routing

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"time"
)

// Virtual IP addresses
//
// The router keeps a virtual IP address on the machine that has a lease. The address has a lifetime of one second in
// the kernel, so it disappears even if the process is killed or paused.
//
// The address only routes clients: fencing must not depend on it. This code works only on Linux, and needs only
// CAP_NET_ADMIN. docs/design/postgres.md explains the design.

// holderConfig describes a virtual address, and the lease that it follows. All fields are required.
type holderConfig struct {
	Address netip.Addr // in the subnet of one of this machine's interfaces
	// HasLease reports whether this machine may take the address now.
	HasLease func() bool
	// Patience returns how long the address stays after the lease has lapsed, provided that no other host takes it.
	Patience func() time.Duration
	// Peers returns the addresses of the machines that compete for the same lease. If one of them answers on the
	// virtual address, it is a former holder, and the lease holder does not wait for it.
	Peers  func() []netip.Addr
	Logger *slog.Logger
}

// addressHolder adds, renews and removes one virtual address. It is not safe for concurrent use.
type addressHolder struct {
	cfg      holderConfig
	leasedAt time.Time   // when Step last saw the lease
	holding  *holding    // nil unless the machine has the address
	refusal  *failedTake // nil unless the machine has the lease, but could not take the address
}

type holding struct {
	*binding
	announcedAt, renewedAt, probedAt time.Time
	announcements                    int
	announceErr                      error // of the last announcement
}

type failedTake struct {
	err            error
	since, retryAt time.Time
	silentProbes   int // in a row, after another host has answered
}

// conflictError reports that another host answers on the virtual address.
type conflictError struct{ Host net.HardwareAddr }

func (e *conflictError) Error() string {
	return fmt.Sprintf("the host with the MAC address %s has it: remove it there, or choose another address", e.Host)
}

// newAddressHolder returns a holder that does not have the address yet.
func newAddressHolder(cfg holderConfig) *addressHolder { return &addressHolder{cfg: cfg} }

// Step brings the address in line with the lease. Call it at least ten times a second. It blocks for about 20 ms when
// it probes the network. It returns an error for as long as clients may be unable to reach the lease holder.
func (h *addressHolder) Step() error {
	if h.holding != nil && time.Since(h.holding.renewedAt) > lifetime {
		h.cfg.Logger.Warn("the virtual IP address has expired", "address", h.cfg.Address)
		h.holding = nil
	}
	if !h.cfg.HasLease() {
		h.refusal = nil
		return h.bridgeLapse()
	}
	h.leasedAt = time.Now()
	if h.holding == nil {
		return h.takeWithBackoff()
	}
	return errors.Join(h.holding.renew(), h.holding.announceIfDue())
}

// Release removes the address, if the machine has it. It first resets the TCP connections to the address, because a
// client that waits for an answer would otherwise never learn that none will come.
func (h *addressHolder) Release(reason string) {
	if h.holding == nil {
		return
	}
	if err := errors.Join(h.holding.resetConnections(), h.holding.remove()); err != nil { // the lifetime still applies
		h.cfg.Logger.Warn("cannot release the virtual IP address cleanly", "address", h.cfg.Address, "error", err)
	}
	h.cfg.Logger.Info("released the virtual IP address", "address", h.cfg.Address, "reason", reason)
	h.holding = nil
}

// bridgeLapse keeps the address while the lease may return, so that clients wait in the database instead of losing
// packets. A successor can be elected without this machine's knowledge, so bridgeLapse regularly probes for one.
func (h *addressHolder) bridgeLapse() error {
	switch lapse := time.Since(h.leasedAt); {
	case h.holding == nil:
		return nil
	case lapse > h.cfg.Patience():
		h.Release("the lease has ended")
		return nil
	case min(lapse, time.Since(h.holding.probedAt)) > lapseProbeInterval:
		other, err := h.holding.probeWhileHeld()
		if other != nil || err != nil {
			h.Release("another host may have it")
			return err
		}
		h.holding.probedAt = time.Now()
	}
	return h.holding.renew()
}

func (h *addressHolder) takeWithBackoff() error {
	if h.refusal != nil && time.Now().Before(h.refusal.retryAt) {
		return h.refusal.err
	}
	h.refusal = cmp.Or(h.refusal, &failedTake{since: time.Now()})
	if err := h.take(); err != nil {
		h.refusal.err = err
		h.refusal.retryAt = time.Now().Add(min(time.Since(h.refusal.since)/retryDivisor, maxRetryInterval))
		return err
	}
	h.refusal = nil
	return nil
}

func (h *addressHolder) take() error {
	b, err := locate(h.cfg.Address)
	if err != nil {
		return err
	}
	other, err := b.probe()
	if err != nil {
		return err
	}
	if other != nil && !b.isNeighbour(other, h.cfg.Peers()) {
		h.refusal.silentProbes = 0
		return &conflictError{other}
	}
	if conflict, ok := errors.AsType[*conflictError](h.refusal.err); ok {
		h.refusal.silentProbes++
		if h.refusal.silentProbes < silentProbesAfterConflict {
			return conflict
		}
	}
	if !h.cfg.HasLease() { // the probe took time
		return nil
	}
	next := &holding{binding: b}
	if err := next.renew(); err != nil {
		return err
	}
	h.holding = next
	h.cfg.Logger.Info("took the virtual IP address", "address", h.cfg.Address)
	return next.announceIfDue()
}

func (h *holding) renew() error {
	now := time.Now()
	if now.Sub(h.renewedAt) < renewInterval {
		return nil
	}
	if err := h.add(); err != nil {
		return fmt.Errorf("add the address: %w", err)
	}
	h.renewedAt = now
	return nil
}

func (h *holding) announceIfDue() error {
	if h.announcements < announcements && time.Since(h.announcedAt) >= announceInterval {
		h.announcedAt = time.Now()
		h.announceErr = h.announce()
		if h.announceErr == nil {
			h.announcements++
		}
	}
	return h.announceErr
}
