// Package pgurl handles the URLs of a PostgreSQL cluster: that of its primary, and that of its backup repository.
package pgurl

import (
	"net/url"
	"strings"
)

// Primary describes how a client reaches the primary.
type Primary struct {
	User, Database string
	Password       string // optional
	// VirtualAddress is a HOST:PORT that moves with the primary. If it is empty, the client searches Endpoints.
	VirtualAddress string
	Endpoints      []string
	// RootsFile is the client's file with the CAs of the servers. If it is empty, the client does not verify them.
	RootsFile string
}

// URL returns the connection string in the syntax of libpq.
func (p Primary) URL() string {
	u := url.URL{Scheme: "postgresql", User: url.User(p.User), Host: p.VirtualAddress, Path: "/" + p.Database}
	if p.Password != "" {
		u.User = url.UserPassword(p.User, p.Password)
	}
	var options []string
	if p.RootsFile != "" {
		// libpq does not decode a plus sign, and a path is easier to read with its slashes.
		path := strings.NewReplacer("+", "%20", "%2F", "/").Replace(url.QueryEscape(p.RootsFile))
		options = append(options, "sslmode=verify-full", "sslrootcert="+path)
	}
	if p.VirtualAddress == "" {
		u.Host = strings.Join(p.Endpoints, ",")
		options = append(options, "target_session_attrs=read-write", "connect_timeout=5")
	}
	u.RawQuery = strings.Join(options, "&")
	return u.String()
}
