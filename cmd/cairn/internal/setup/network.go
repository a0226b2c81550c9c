package setup

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"syscall"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/node/security/pki"
)

// This file has the checks that ask other machines.

// greeting is what a node reveals to any caller. It is not authenticated, so it can only be a reason to refuse.
type greeting struct {
	certificate *x509.Certificate
	time        time.Time // on the node's clock, rounded down to seconds
}

// checkCluster compares this machine with the member that it is about to join.
func (m *Machine) checkCluster(ctx context.Context, r *Report) {
	member, err := greet(ctx, m.Join)
	if err != nil && m.Join == m.Endpoint() {
		r.refuse("cluster",
			fmt.Errorf("%s is this machine: run cairn setup --print-join on a member, and its output here", m.Join))
		return
	} else if err != nil {
		r.refuse("cluster", fmt.Errorf("%w: check the address, and the firewall of that machine", err))
		return
	}
	r.checkClock(member, time.Now())
	r.Cluster = pki.ClusterOf(member.certificate)
}

func greet(ctx context.Context, endpoint string) (g greeting, _ error) {
	ctx, cancel := context.WithTimeout(ctx, cli.StatusTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+endpoint+"/livez", nil)
	if err != nil {
		return g, err
	}
	unverified := &tls.Config{InsecureSkipVerify: true} // the request has no secret
	resp, err := (&http.Transport{TLSClientConfig: unverified, DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return g, err
	}
	defer resp.Body.Close()
	g.certificate = resp.TLS.PeerCertificates[0]
	g.time, err = http.ParseTime(resp.Header.Get("Date"))
	return g, err
}

// checkClock refuses a clock by which the certificates of the cluster are invalid, and warns of a smaller difference.
func (r *Report) checkClock(member greeting, now time.Time) {
	offset := now.Sub(member.time).Abs().Truncate(time.Second)
	switch text := fmt.Sprintf("it differs by %s from that of the member", offset); {
	case offset <= clockTolerance:
	case now.Before(member.certificate.NotBefore) || now.After(member.certificate.NotAfter):
		r.refuse("clock", fmt.Errorf("%s, so certificates would be invalid: set it", text))
	default:
		r.Warnings = append(r.Warnings, "clock: "+text)
	}
}

// checkVirtualIP refuses an address that the primary could not hold, or would take from another machine.
func (m *Machine) checkVirtualIP(ctx context.Context) error {
	if subnet, err := m.Subnet(); err == nil && (!subnet.Contains(m.VirtualIP) || m.VirtualIP == m.Address) {
		return fmt.Errorf("want a free address in %s", subnet)
	}
	if m.Join != "" || HasStore() { // the primary of this cluster may have the address
		return nil
	}
	dialer := net.Dialer{Timeout: neighborTimeout}
	conn, err := dialer.DialContext(ctx, "tcp", m.VirtualAddress())
	if err == nil {
		_ = conn.Close() // only the answer matters
	}
	if err == nil || errors.Is(err, syscall.ECONNREFUSED) {
		return fmt.Errorf("another machine has %s, and would lose its clients: choose a free address", m.VirtualIP)
	}
	return nil
}
