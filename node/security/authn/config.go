package authn

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"time"
	"unicode"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/security/pki"
)

// Options are the operator's choices. With the zero value, a new node uses TLS unless it is reachable only over
// loopback, and a node that already belongs to a cluster keeps its current mode.
type Options struct {
	// Insecure accepts plain connections, whose callers are not authenticated. A new store without Token or Secure uses
	// no TLS at all.
	Insecure bool
	// Secure makes a new store secure on loopback, too. Token, CertFile and ClientCAFile imply Secure.
	Secure bool
	// Token is the join token. It is used only until the node is a member. The founder of a cluster needs none.
	Token string
	// Hosts are further names and IP addresses in the node's certificate, besides its advertised host and the loopback
	// names.
	Hosts []string
	// CertFile and KeyFile are a chain and key in PEM that clients see instead of the node's certificate. ClientCAFile
	// has further CAs that vouch for users, but never for nodes. All are read again when they change.
	CertFile, KeyFile, ClientCAFile string
	// Lifetime is how long the node's certificate is valid. Default: NodeLifetime.
	Lifetime time.Duration
}

// EnsureDefaults sets fields that are zero.
func (o *Options) EnsureDefaults() { o.Lifetime = cmp.Or(o.Lifetime, NodeLifetime) }

// Validate returns all problems, joined.
func (o *Options) Validate() error {
	var errs []error
	if o.Insecure && o.Secure {
		errs = append(errs, base.Settings{"insecure", "secure"}.Errorf("{insecure} and {secure} exclude each other"))
	}
	if o.Token != "" {
		if _, err := pki.ParseToken(o.Token); err != nil {
			errs = append(errs, base.Settings{"token"}.Wrap(err))
		}
	}
	if (o.CertFile == "") != (o.KeyFile == "") {
		errs = append(errs, base.Settings{"cert", "key"}.Errorf("{cert} and {key} must be given together"))
	}
	isInvalid := func(r rune) bool { return r <= ' ' || r > unicode.MaxASCII || r == ':' || r == '/' }
	for _, h := range o.Hosts {
		if net.ParseIP(h) == nil && (h == "" || strings.ContainsFunc(h, isInvalid)) {
			errs = append(errs, base.Settings{"san"}.Errorf(
				"{san} %q: want a host name or an IP address, without a port", h))
		}
	}
	if o.Lifetime < 0 || o.Lifetime > NodeLifetime {
		errs = append(errs, fmt.Errorf("lifetime of the node's certificate is set to %s: want at most %s",
			o.Lifetime, NodeLifetime))
	}
	return errors.Join(errs...)
}

// WantsTLS reports whether a new store is secure. exposed is set if other machines can reach the node.
func (o *Options) WantsTLS(exposed bool) bool {
	return o.Secure || o.Token != "" || o.CertFile != "" || o.ClientCAFile != "" || exposed && !o.Insecure
}

// Registry knows the records of the nodes. membership.Registry implements it.
type Registry interface {
	Nodes() []*metapb.NodeRecord
	Record(base.NodeID) *metapb.NodeRecord
}

// Config configures Credentials. All fields but ConfirmedTime and OnMemberCall are required.
type Config struct {
	Options
	StoreDir string
	Host     string // the host of the advertised address
	Exposed  bool   // other machines can reach the node
	// New is set if the store has not been in a running cluster yet. Only then do the options decide whether it is
	// secure. A restored store is new, but stays secure once it has keys.
	New      bool
	Identity func() *metapb.StoreIdentity
	Registry Registry
	// OnRemoved is called with this node's record if a member refuses the node because it was removed.
	OnRemoved func(*metapb.NodeRecord)
	// OnMemberCall is called with the caller's host if a node that seems to be a member of a cluster connects before
	// this node is a member. The caller is not authenticated.
	OnMemberCall func(host string)
	Now          func() time.Time
	// ConfirmedTime returns a time that has certainly passed, so that a clock that is ahead deletes no record before
	// its expiry. It is far in the past while the nodes' clocks confirm nothing. Default: Now.
	ConfirmedTime func() time.Time
	Logger        *slog.Logger
}
