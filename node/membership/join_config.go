package membership

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Store is the part of a node's store that a Joiner needs. Each write is one batch, durable when the method returns. A
// Joiner makes no concurrent calls, and does not modify what it passes.
type Store interface {
	// Identity is never nil. Its store_uuid and format are set when the store is created.
	Identity() *metapb.StoreIdentity
	// Consent returns the candidate that this node has consented to, or nil.
	Consent() (*clusterpb.ConsentRequest, error)
	SetConsent(*clusterpb.ConsentRequest) error
	// Found creates a new cluster whose only member is self: it writes the identity and the initial ranges.
	Found(id *metapb.StoreIdentity, self *metapb.NodeRecord) error
	// Adopt writes the identity and the address book that a member returned when it admitted this node.
	Adopt(id *metapb.StoreIdentity, book *metapb.AddressBook) error
}

// JoinConfig configures a Joiner.
type JoinConfig struct {
	Store Store
	// Self is this node's record, with address, locality, version and incarnation. The ids come from the store.
	Self *metapb.NodeRecord
	// Lineage is the store's lineage, including this start (meta/liveness).
	Lineage *metapb.Lineage
	// Addresses are the elements of --join: addresses, which may include this node's own, and names to resolve
	// (CheckSources).
	Addresses []string
	// Expect is the number of nodes, including this one, that bootstrap a cluster without an operator; 0 waits for
	// Init.
	Expect int
	// ListenTime is how long a node with Expect 1 listens for members of an existing cluster before it creates a new
	// one. Default: SoleFounderListenTime, or 0 for a loopback address, which no other machine can call.
	ListenTime time.Duration
	// ReplaceLost confirms that the store that had this node's address is permanently lost. Its record is retired.
	ReplaceLost bool
	// LostNode is the name or ID of the only node that ReplaceLost may retire. If it is empty, any node may be.
	LostNode string
	// OnMemberFound is called for each other node of this cluster that answers at an address. It may be nil.
	OnMemberFound func(*clusterpb.IdentityResponse)

	UnixMicros         func() int64 // wall clock; nil: that of the machine
	Dial               Dialer
	Resolver           Resolver
	LookupTimeout      time.Duration // limit of one name lookup
	RetryMin, RetryMax time.Duration // delay between two rounds
	ProbeTimeout       time.Duration // limit of one Identity or Consent call
	CallTimeout        time.Duration // limit of one Join or Announce call
	Logger             *slog.Logger
}

// EnsureDefaults sets fields that are zero.
func (c *JoinConfig) EnsureDefaults() {
	if c.Dial == nil {
		c.Dial = Dial
	}
	if c.UnixMicros == nil {
		c.UnixMicros = func() int64 { return time.Now().UnixMicro() }
	}
	if c.OnMemberFound == nil {
		c.OnMemberFound = func(*clusterpb.IdentityResponse) {}
	}
	if c.Resolver == nil {
		// The pure Go resolver stops when its context expires; the one of libc would block a thread.
		c.Resolver = &net.Resolver{PreferGo: true}
	}
	if c.Expect == 1 && !IsLoopback(c.Self.GetAddress()) {
		c.ListenTime = cmp.Or(c.ListenTime, SoleFounderListenTime)
	}
	c.LookupTimeout = cmp.Or(c.LookupTimeout, lookupTimeout)
	c.RetryMin = cmp.Or(c.RetryMin, joinRetryMin)
	c.RetryMax = max(cmp.Or(c.RetryMax, joinRetryMax), c.RetryMin)
	c.ProbeTimeout = cmp.Or(c.ProbeTimeout, joinProbeTimeout)
	c.CallTimeout = cmp.Or(c.CallTimeout, joinCallTimeout)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
}

// Validate returns all problems, joined.
func (c *JoinConfig) Validate() error {
	var errs []error
	problem := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if c.Store == nil {
		problem("missing Store")
	} else if n := len(c.Store.Identity().GetStoreUuid()); n != uuidLen {
		problem("store uuid has %d bytes, want %d", n, uuidLen)
	}
	if c.Self == nil {
		problem("missing record of this node")
	} else {
		if err := CheckAddress(c.Self.Address); err != nil {
			problem("advertised address: %w", err)
		}
		if _, err := base.ParseRelease(c.Self.Version); err != nil {
			errs = append(errs, err)
		}
	}
	errs = append(errs, CheckSources(c.Addresses, c.Expect)...)
	return errors.Join(errs...)
}
