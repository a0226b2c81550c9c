package authn

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"os"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// files holds the operator's own certificates.
type files struct {
	contents    [3]string        // the contents of CertFile, KeyFile and ClientCAFile
	certificate *tls.Certificate // nil: none
	validity    validity         // of certificate
	clientCAs   []*x509.Certificate
}

// CheckFiles returns an error unless CertFile, KeyFile and ClientCAFile can be read and parsed.
func (o *Options) CheckFiles() error {
	_, err := readFiles(o)
	return err
}

func readContents(o *Options) (contents [3]string, err error) {
	names := []string{"cert", "key", "client-ca"}
	for i, path := range []string{o.CertFile, o.KeyFile, o.ClientCAFile} {
		if path == "" {
			continue
		}
		if strings.Contains(path, "-----BEGIN ") { // the error of ReadFile would put a private key into the log
			return contents, base.Settings{names[i]}.Errorf(
				"got a key or certificate in PEM, want the path of its file")
		}
		raw, err := os.ReadFile(path)
		if err != nil {
			return contents, base.Settings{names[i]}.Wrap(err)
		}
		contents[i] = string(raw)
	}
	return contents, nil
}

func readFiles(o *Options) (f files, err error) {
	f.contents, err = readContents(o)
	if err != nil {
		return f, err
	}
	if o.CertFile != "" {
		pair, err := tls.X509KeyPair([]byte(f.contents[0]), []byte(f.contents[1]))
		if err != nil {
			return f, base.Settings{"cert", "key"}.Errorf("{cert} %s and {key} %s: %w", o.CertFile, o.KeyFile, err)
		}
		chain, err := x509.ParseCertificates(bytes.Join(pair.Certificate, nil))
		if err != nil {
			return f, base.Settings{"cert"}.Errorf("{cert} %s: %w", o.CertFile, err)
		}
		f.certificate, f.validity = &pair, validityOf(chain)
	}
	if o.ClientCAFile != "" {
		f.clientCAs, err = parseCertificates([]byte(f.contents[2]))
		if err != nil {
			return f, base.Settings{"client-ca"}.Errorf("{client-ca} %s: %w", o.ClientCAFile, err)
		}
	}
	return f, nil
}

// parseCertificates parses PEM. It rejects a truncated file, which would distrust the missing CAs.
func parseCertificates(rest []byte) (all []*x509.Certificate, err error) {
	for {
		var block *pem.Block
		block, rest = pem.Decode(rest)
		if block == nil {
			break
		}
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, err
		}
		all = append(all, c)
	}
	if len(all) == 0 || bytes.Contains(rest, []byte("-----")) {
		return nil, errors.New("want complete certificates in PEM")
	}
	return all, nil
}

// serverCA returns the CA in ClientCAFile that verifies the certificate in CertFile, or nil.
func (f *files) serverCA(now time.Time) *x509.Certificate {
	if f.certificate == nil {
		return nil
	}
	opts := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), CurrentTime: now}
	for _, ca := range f.clientCAs {
		opts.Roots.AddCert(ca)
	}
	opts.Intermediates.AppendCertsFromPEM([]byte(f.contents[0]))
	chains, err := f.certificate.Leaf.Verify(opts)
	if err != nil {
		return nil
	}
	return chains[0][len(chains[0])-1]
}

// reloadFiles uses the operator's files if they have changed. While they are invalid, for example when the certificate
// has been replaced but not yet its key, the previous contents stay in use.
func (c *Credentials) reloadFiles() {
	if contents, err := readContents(&c.cfg.Options); err == nil && contents == c.view.Load().files.contents {
		return
	}
	f, err := readFiles(&c.cfg.Options)
	if err == nil {
		f.validity.renewed = f.validity.renews(c.view.Load().files.validity, c.cfg.Now())
		err = c.updateView(func(v *view) error { v.files = f; return nil })
	}
	if err != nil {
		if c.logLimiter.admit(err.Error(), c.cfg.Now()) {
			c.cfg.Logger.Warn("cannot reload certificates; keeping the previous ones", "error", err)
		}
		return
	}
	c.cfg.Logger.Info("reloaded certificates")
	c.warnIfCertificateInvalid(f)
}

// warnIfCertificateInvalid warns of a certificate that clients will reject. The node still uses the certificate,
// because clients may reach it under another name, and the other nodes never see that certificate.
// It also warns of a key that all users can read.
func (c *Credentials) warnIfCertificateInvalid(f files) {
	if f.certificate == nil {
		return
	}
	if info, err := os.Stat(c.cfg.KeyFile); err == nil && info.Mode()&0o004 != 0 {
		c.cfg.Logger.Warn("all users can read the private key in --key", "remedy", "chmod o-r "+c.cfg.KeyFile)
	}
	if err := f.certificate.Leaf.VerifyHostname(c.cfg.Host); err != nil {
		c.cfg.Logger.Warn("the certificate in --cert is not valid for the advertised address", "error", err)
	}
	if end := f.certificate.Leaf.NotAfter; c.cfg.Now().After(end) {
		c.cfg.Logger.Warn("the certificate in --cert has expired", "at", end)
	}
}
