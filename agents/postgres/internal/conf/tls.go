package conf

import (
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
)

// TLSMode says how far the servers of a group rely on the certificates from Cairn. Servers in neighboring modes work
// together, so a running group changes its mode one step at a time.
type TLSMode int

// The modes, in the order in which a running group turns TLS on.
const (
	TLSOff    TLSMode = iota // the agent leaves TLS to the operator
	TLSServe                 // the server has its certificate
	TLSVerify                // agents and standbys verify the server, and offer a certificate beside their password
	TLSOn                    // the server admits agents and standbys only by their certificates
)

// TLSModeNames are the values of the setting "tls", by TLSMode.
var TLSModeNames = []string{"off", "serve", "verify", "on"}

func (m TLSMode) String() string { return TLSModeNames[m] }

// MarshalJSON implements json.Marshaler.
func (m TLSMode) MarshalJSON() ([]byte, error) { return json.Marshal(m.String()) }

// UnmarshalJSON implements json.Unmarshaler. It accepts booleans, because YAML 1.1 turns on and off into them.
func (m *TLSMode) UnmarshalJSON(text []byte) error {
	name, _ := strconv.Unquote(string(text)) // anything but a string has no name
	switch i := slices.Index(TLSModeNames, name); {
	case string(text) == "true":
		*m = TLSOn
	case string(text) == "false":
		*m = TLSOff
	case i >= 0:
		*m = TLSMode(i)
	default:
		return errors.New("want on, or one of its steps: off, serve, verify")
	}
	return nil
}

// StepsTo returns the modes between two others, in the order in which a running group must pass them.
func (m TLSMode) StepsTo(to TLSMode) (steps []TLSMode) {
	for step := min(m, to) + 1; step < max(m, to); step++ {
		steps = append(steps, step)
	}
	if to < m {
		slices.Reverse(steps)
	}
	return steps
}

// CertificateFile returns the path of the file with this node's key and certificate. One rename replaces both. The file
// is outside the data directories, so that no clone and no backup has it.
func (c *Config) CertificateFile() string { return filepath.Join(c.Directory, "tls", "server.pem") }

// RootsFile returns the path of the file with the CAs of the group.
func (c *Config) RootsFile() string { return filepath.Join(c.Directory, "tls", "ca.crt") }

// CheckTLS returns an error if settings contradict their TLS mode, or need what the configuration lacks.
func (c *Config) CheckTLS(s *Settings) error {
	f := FileSettings{Values: s.Parameters}
	_, setsSSL := s.Parameters["ssl"]
	switch {
	case s.TLS == TLSOff:
	case setsSSL && !f.isOn("ssl"):
		return fmt.Errorf("parameters: ssl must not be off with tls: %s", s.TLS)
	case s.Parameters["ssl_ca_file"] != "":
		return fmt.Errorf("with tls: %s, the agent sets ssl_ca_file: remove it from the agent's file", s.TLS)
	case s.TLS >= TLSVerify && s.HasOwnCertificate() && c.ServerCAFile == "":
		return errors.New("the server has its own ssl_cert_file: name its CA with server_ca_file in the agent's file")
	}
	return nil
}

// HasOwnCertificate reports whether the operator has chosen the certificate that the server shows.
func (s *Settings) HasOwnCertificate() bool { return s.Parameters["ssl_cert_file"] != "" }

// TLSParameters returns the parameters that the TLS mode of some settings adds to theirs.
func (c *Config) TLSParameters(s *Settings) map[string]string {
	if s.TLS == TLSOff {
		return nil
	}
	p := map[string]string{"ssl": "on", "ssl_ca_file": c.RootsFile()}
	if !s.HasOwnCertificate() {
		p["ssl_cert_file"], p["ssl_key_file"] = c.CertificateFile(), c.CertificateFile()
	}
	return p
}
