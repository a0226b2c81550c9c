package authn

import (
	"cmp"
	"crypto/x509"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/node/security/pki"
)

// Expiry is the end of a certificate on which the node or one of its clients depends.
type Expiry struct {
	Kind string // "node", "ca", "server" (the file in --cert) or "client"
	At   time.Time
	Due  bool // an operator has to replace the certificate

	description, remedy string
}

// validity is the period in which all certificates of a chain are valid.
type validity struct {
	from, until time.Time
	// renewed is set if the node has seen the chain replace an equally long-lived one in time. That suggests that a
	// program renews it.
	renewed bool
}

// clientCertificates remembers the certificates that clients have used recently. It is safe for concurrent use.
type clientCertificates struct {
	mu          sync.Mutex
	bySignature map[string]*clientCertificate
}

type clientCertificate struct {
	validity
	user, serial string
	connections  int
	lastUsed     time.Time
	replaced     bool // since its last new connection, the user has started to use a certificate that lasts longer
}

// Expiries returns the ends of the certificates in use, the earliest first.
func (c *Credentials) Expiries() []Expiry {
	v, now := c.view.Load(), c.cfg.Now()
	all := c.clients.expiries(now, v.state.Trust.GetRevoked())
	if len(v.state.Chain) > 0 {
		end := v.certificate.Leaf.NotAfter
		all = append(all, Expiry{
			Kind:        "node",
			At:          end,
			Due:         end.Sub(now) < c.cfg.Lifetime/2, // Authority.renew has tried since two thirds were left
			description: "the node's certificate was not renewed, and",
			remedy:      "the node's log says why. A renewal needs a quorum of sys, and a node with the CA's key",
		})
	}
	if !v.caExpiry.IsZero() {
		all = append(all, Expiry{
			Kind:        "ca",
			At:          v.caExpiry,
			Due:         v.caExpiry.Sub(now) < expiryNotice,
			description: "the cluster's CA",
			remedy:      "cairn ca rotate, then give all clients new files",
		})
	}
	if v.files.certificate != nil {
		all = append(all, Expiry{
			Kind:        "server",
			At:          v.files.validity.until,
			Due:         v.files.validity.isDue(now),
			description: "the certificate in --cert",
			remedy:      "replace " + c.cfg.CertFile + " and its key. The node reloads them without a restart",
		})
	}
	slices.SortFunc(all, func(a, b Expiry) int {
		return cmp.Or(a.At.Compare(b.At), cmp.Compare(a.description, b.description))
	})
	return all
}

// Warnings reports the certificates that an operator has to replace, the most urgent first.
func (c *Credentials) Warnings() (warnings []*clusterpb.Warning) {
	due := slices.DeleteFunc(c.Expiries(), func(e Expiry) bool { return !e.Due })
	for _, e := range due[:min(len(due), maxExpiryWarnings)] {
		verb := "expires"
		if c.cfg.Now().After(e.At) {
			verb = "expired"
		}
		warnings = append(warnings, &clusterpb.Warning{
			Kind:  "certificate",
			Cause: fmt.Sprintf("%s %s on %s", e.description, verb, e.At.UTC().Format("2006-01-02 15:04 MST")),
			Next:  e.remedy,
		})
	}
	if more := len(due) - len(warnings); more > 0 {
		warnings[len(warnings)-1].Cause += fmt.Sprintf(" (and %d more certificates are due)", more)
	}
	return warnings
}

func validityOf(chain []*x509.Certificate) validity {
	first := slices.MinFunc(chain, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
	return validity{from: first.NotBefore, until: first.NotAfter}
}

func (v validity) lifetime() time.Duration { return v.until.Sub(v.from) }

// isDue reports whether the end is near. Programs such as cert-manager renew a certificate when a third of its lifetime
// is left, so a short-lived certificate that has been renewed before is due only in its last quarter.
func (v validity) isDue(now time.Time) bool {
	notice := expiryNotice
	if v.renewed {
		notice = min(notice, v.lifetime()/4)
	}
	return v.until.Sub(now) < notice
}

// renews reports whether v, which the node first sees now, looks like a timely renewal of old.
func (v validity) renews(old validity, now time.Time) bool {
	if v.until.Equal(old.until) {
		return old.renewed
	}
	sameLifetime := (v.lifetime() - old.lifetime()).Abs() < old.lifetime()/10
	issuedLater := v.from.Sub(old.from) > old.lifetime()/10 // unlike the certificates of a fleet that shares a name
	return sameLifetime && issuedLater && now.Before(old.until)
}

// onOpened records a new connection. It ignores callers without a user's certificate.
func (s *clientCertificates) onOpened(id identity, now time.Time) {
	if len(id.chains) == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	used := s.bySignature[string(id.chains[0][0].Signature)]
	if used == nil {
		used = s.add(id, now)
	}
	used.connections++
	used.replaced = false
}

// add records a certificate that the node has not seen recently. s.mu is held.
func (s *clientCertificates) add(id identity, now time.Time) *clientCertificate {
	leaf := id.chains[0][0]
	added := &clientCertificate{user: id.Name, serial: pki.Serial(leaf)}
	for _, chain := range id.chains {
		if v := validityOf(chain); v.until.After(added.until) {
			added.validity = v
		}
	}
	for _, old := range s.bySignature {
		if old.user == added.user && added.until.After(old.until) {
			old.replaced = true
			added.renewed = added.renewed || added.renews(old.validity, now)
		}
	}
	maps.DeleteFunc(s.bySignature, func(_ string, old *clientCertificate) bool {
		return old.connections == 0 && (!old.isInUse(now) || len(s.bySignature) >= maxClientCertificates)
	})
	if s.bySignature == nil {
		s.bySignature = make(map[string]*clientCertificate)
	}
	s.bySignature[string(leaf.Signature)] = added
	return added
}

// onClosed must follow each call of onOpened.
func (s *clientCertificates) onClosed(id identity, now time.Time) {
	if len(id.chains) == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	used := s.bySignature[string(id.chains[0][0].Signature)]
	assert.Debug(used != nil && used.connections > 0, "the certificate of an open connection was forgotten")
	used.connections--
	used.lastUsed = now
}

func (s *clientCertificates) expiries(now time.Time, revoked map[string]int64) (all []Expiry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.bySignature {
		if _, isRevoked := revoked[c.serial]; isRevoked || !c.isInUse(now) {
			continue
		}
		all = append(all, Expiry{
			Kind:        "client",
			At:          c.until,
			Due:         c.isDue(now),
			description: fmt.Sprintf("the certificate %s, with which user %s connects,", c.serial, c.user),
			remedy:      "replace it, from your own CA or with cairn cert create " + c.user + " --out DIR",
		})
	}
	return all
}

// isInUse reports whether a client is likely to need the certificate again. A short-lived certificate is forgotten
// sooner, because it was probably made for one task.
func (c *clientCertificate) isInUse(now time.Time) bool {
	return c.connections > 0 || !c.replaced && now.Sub(c.lastUsed) < min(clientMemory, c.lifetime()/10)
}
