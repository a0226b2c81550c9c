//go:build servers

package postgres_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/internal/rig"
)

// The load continues until the first certificates have expired, so nothing can still depend on them afterwards.
func TestCertificatesAreRenewedUnderLoad(t *testing.T) {
	var program string
	c := startCluster(t, func(m *machine) {
		if program == "" {
			program = m.cluster.buildWithLifetime("45 * time.Second")
		}
		m.Program, m.cluster.Secure, m.cluster.tls = program, true, "on"
		delete(m.config, "password_file")
	})
	c.Cairn("policy", "set", "balance=off")
	roots := c.Cairn("ca", "export", "--group", "pg")
	c.underLoad(func() {
		first := map[*machine]*x509.Certificate{}
		for _, m := range c.machines {
			m.Write("ca.crt", roots)
			first[m] = m.handshake()
		}
		for m, old := range first {
			c.Await("the expiry of the first certificate of "+m.Name, func() error {
				if m.handshake().Equal(old) || time.Now().Before(old.NotAfter.Add(time.Second)) {
					return fmt.Errorf("it is valid until %s", old.NotAfter)
				}
				return nil
			})
			t.Logf("%s: the end of its certificate has moved from %s to %s",
				m.Name, old.NotAfter, m.handshake().NotAfter)
		}
		// The standbys must log in to the same primary again, with their copies of the new certificates.
		c.primary().exec("select pg_terminate_backend(pid, 10000) from pg_stat_replication")
		c.awaitLoginsByCertificate()
	})
	if c.Cairn("ca", "export", "--group", "pg") != roots {
		t.Error("the CA has changed")
	}
	c.transfer(c.others(c.primary())[0])
	c.awaitLoginsByCertificate()
}

// buildWithLifetime builds cairn with another value of the constant for the lifetime of certificates, and returns its
// path.
func (c *cluster) buildWithLifetime(expression string) string {
	const name, usual = "NodeLifetime = ", "30 * 24 * time.Hour"
	source, err := filepath.Abs("../../node/security/authn/limits.go")
	c.Must(err)
	code, err := os.ReadFile(source)
	c.Must(err)
	c.Must(rig.Contains(string(code), name+usual))
	m := c.machines[0]
	m.Write("limits.go", strings.Replace(string(code), name+usual, name+expression, 1))
	m.Write("overlay.json", fmt.Sprintf(`{"Replace": {%q: %q}}`, source, m.Path("limits.go")))
	program := filepath.Join(tools, "cairn-short-lived") // beside the agent
	cmd := exec.Command("go", "build", "-trimpath", "-overlay", m.Path("overlay.json"), "-o", program,
		"../../cmd/cairn")
	cmd.Env = append([]string{"CGO_ENABLED=0"}, os.Environ()...)
	_, err = rig.Output(cmd)
	c.Must(err)
	return program
}

// handshake logs in with the roots in the machine's ca.crt, and returns the server's certificate, which must be valid.
func (m *machine) handshake() *x509.Certificate {
	m.cluster.Helper()
	conn, err := pgconn.Connect(m.cluster.Context(), fmt.Sprintf(
		"host=%s port=%d user=%s dbname=postgres sslmode=verify-full sslrootcert=%s connect_timeout=30",
		m.IP, m.port, superuser(), m.Path("ca.crt")))
	m.cluster.Must(err)
	defer conn.Close(context.Background())
	return conn.Conn().(*tls.Conn).ConnectionState().PeerCertificates[0]
}
