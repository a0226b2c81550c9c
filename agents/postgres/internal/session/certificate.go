package session

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// The certificate of the agents
//
// One certificate identifies this node's servers to clients, and its agent and standbys to other servers. Its common
// name is server.AgentRole. The WAL receiver gets a copy of it for each primary, which is the fence: see AdmitReceiver.

// receiverFilePrefix starts the names of the WAL receiver's copies.
const receiverFilePrefix = "receiver-"

// Certificate is the content of conf.Config.CertificateFile.
type Certificate struct {
	Leaf *x509.Certificate
	text string
}

// Certificate returns this node's certificate, or nil if Cairn has not sent one.
func (a *Account) Certificate() *Certificate { return a.certificate.Load() }

// LoadCertificate reads the certificate that StoreCertificate has stored, if there is one.
func (a *Account) LoadCertificate(cfg *conf.Config) error {
	text, err := os.ReadFile(cfg.CertificateFile())
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	pair, err := tls.X509KeyPair(text, text)
	if err != nil {
		return fmt.Errorf("%s: %w", cfg.CertificateFile(), err)
	}
	a.certificate.Store(&Certificate{pair.Leaf, string(text)})
	return nil
}

// StoreCertificate writes the certificate and the roots, and reports whether a file has changed, even after an error.
func (a *Account) StoreCertificate(cfg *conf.Config, c shard.Credentials) (changed bool, result error) {
	defer func() { a.storeFailure.Store(&result) }()
	pair, err := tls.X509KeyPair(c.Chain, c.Key) // a server with an invalid file would not start
	if err := errors.Join(err, disk.MkdirAll(filepath.Dir(cfg.RootsFile()))); err != nil {
		return false, err
	}
	rootsChanged, err := disk.WriteFile(cfg.RootsFile(), string(c.Roots))
	if err != nil {
		return false, err
	}
	text := string(c.Key) + string(c.Chain) // pgx expects the key first
	changed, err = disk.WriteFile(cfg.CertificateFile(), text)
	if err == nil {
		a.certificate.Store(&Certificate{pair.Leaf, text})
	}
	return changed || rootsChanged, err
}

// StoreFailure returns the error of the latest StoreCertificate, or nil.
func (a *Account) StoreFailure() error {
	if err := a.storeFailure.Load(); err != nil {
		return *err
	}
	return nil
}

// tlsOptions returns the part of a connection string that secures a connection to an endpoint.
func (d *Dialer) tlsOptions(endpoint, certificateFile string) string {
	isForeign := d.IsForeign != nil && d.IsForeign(endpoint)
	switch {
	case isForeign && d.Cfg.UpstreamCAFile != "":
		return " sslmode=verify-full sslrootcert=" + QuoteOption(d.Cfg.UpstreamCAFile)
	case !isForeign && d.Settings.TLS() >= conf.TLSVerify:
		return fmt.Sprintf(" sslmode=verify-full sslrootcert=%s sslcert=%s sslkey=%[2]s",
			QuoteOption(cmp.Or(d.Cfg.ServerCAFile, d.Cfg.RootsFile())), QuoteOption(certificateFile))
	case d.Cfg.RequireTLS:
		return " sslmode=require"
	}
	return ""
}

// receiverFile returns the path of the certificate with which the WAL receiver logs in to one primary.
func (d *Dialer) receiverFile(primary string) string {
	hash := sha256.Sum256([]byte(primary))
	return filepath.Join(d.Dir, fmt.Sprintf("%s%x.pem", receiverFilePrefix, hash[:8]))
}

// writeReceiverFile gives the WAL receiver the certificate for one primary, which may be empty, and deletes those for
// all others. d.mu is held.
func (d *Dialer) writeReceiverFile(primary string) error {
	certificate, keep := d.Account.Certificate(), ""
	if primary != "" && certificate != nil {
		keep = d.receiverFile(primary)
	}
	entries, err := os.ReadDir(d.Dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	entries = slices.DeleteFunc(entries, func(e fs.DirEntry) bool {
		return !strings.HasPrefix(e.Name(), receiverFilePrefix) || e.Name() == filepath.Base(keep)
	})
	for _, e := range entries {
		path := filepath.Join(d.Dir, e.Name())
		if err := errors.Join(disk.RemoveFile(path), disk.SyncDir(d.Dir)); err != nil {
			return err
		}
	}
	if keep != "" {
		_, err = disk.WriteFile(keep, certificate.text)
		return err
	}
	return nil
}

// ServedCertificate returns the certificate that the local server shows to a new client, if it is valid for the host
// of conf.Config.Listen. A reload that cannot use the files keeps the previous certificate, and only logs that.
func (d *Dialer) ServedCertificate(ctx context.Context) (served *x509.Certificate, _ error) {
	cfg, err := pgconn.ParseConfig(d.PeerConninfo(d.Cfg.Listen, d.Password()) +
		" sslmode=verify-full sslrootcert=" + QuoteOption(cmp.Or(d.Cfg.ServerCAFile, d.Cfg.RootsFile())))
	if err != nil {
		return nil, err
	}
	cfg.LookupFunc = d.Account.Hosts.Lookup
	cfg.TLSConfig.VerifyConnection = func(state tls.ConnectionState) error {
		served = state.PeerCertificates[0]
		return nil
	}
	conn, err := pgconn.ConnectConfig(ctx, cfg)
	if err == nil {
		_ = conn.Close(ctx) // only the handshake was needed
	}
	if served != nil {
		return served, nil
	}
	return nil, err
}
