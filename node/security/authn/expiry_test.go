package authn

import (
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/node/security/pki"
)

const day = 24 * time.Hour

func (n *testNode) wantDue(t *testing.T, when, kind string, want bool) {
	t.Helper()
	if got := slices.ContainsFunc(n.Expiries(), func(e Expiry) bool { return e.Kind == kind && e.Due }); got != want {
		t.Errorf("%s: got a %s certificate that is due: %t, want %t", when, kind, got, want)
	}
}

// visit connects once with a new certificate of the user "app".
func (n *testNode) visit(t *testing.T, ca *pki.Authority, ttl time.Duration) {
	t.Helper()
	if _, _, err, _ := n.connect(t, asClient(ca, issue(ca, pki.UserTemplate("app", n.cfg.Now(), ttl)))); err != nil {
		t.Fatal(err)
	}
	for raw := range n.conns.open {
		_ = raw.Close()
	}
	n.closeInvalid()
}

func TestOwnCertificatesAreDueOnlyIfRenewalFails(t *testing.T) {
	ca := newCA(1)
	n := newNode(t, 1, ca, Options{Lifetime: time.Hour})
	n.skew = 25 * time.Minute
	n.wantDue(t, "just after the renewal has started", "node", false)
	n.skew = 35 * time.Minute
	n.wantDue(t, "after half of the lifetime", "node", true)
	n.wantDue(t, "a new CA", "ca", false)
	n.skew = time.Until(ca.Certificate.NotAfter) - 29*day
	n.wantDue(t, "an old CA", "ca", true)
}

func TestClientCertificateCountsWhileInUse(t *testing.T) {
	ca := newCA(1)
	n := newNode(t, 1, ca, Options{})
	n.visit(t, ca, 20*day)
	n.skew = day
	n.wantDue(t, "between two runs of a daily job", "client", true)
	n.skew = 2 * day
	n.wantDue(t, "after the client has gone", "client", false)
}

func TestRenewedClientCertificateIsDueOnlyInLastQuarter(t *testing.T) {
	ca := newCA(1)
	n := newNode(t, 1, ca, Options{})
	n.visit(t, ca, 3*day)
	n.skew = 2 * day
	if _, _, err, _ := n.connect(t, asClient(ca, issue(ca, pki.UserTemplate("app", n.cfg.Now(), 3*day)))); err != nil {
		t.Fatal(err)
	}
	n.skew = 4 * day
	n.wantDue(t, "at the next renewal", "client", false)
	n.skew += 12 * time.Hour
	n.wantDue(t, "after a missed renewal", "client", true)
}
