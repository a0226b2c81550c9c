// Package node runs a Cairn node: it opens the store, joins a cluster, and creates, connects and stops the parts of the
// node. Start reading at node.go, and continue with member.go.
package node

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/retention"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node/configsync"
	"github.com/cairndb/cairn/node/maintenance"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/shards"
	"github.com/cairndb/cairn/node/tracing"
	"github.com/cairndb/cairn/raftgroup/support"
)

// Config configures a Node.
type Config struct {
	// StoreDir is the store's directory, created if missing. Only one process can use it.
	StoreDir string
	// Name is the node's display name, unique in its cluster. Default: its present name in the cluster, or else one
	// derived from the host name.
	Name string
	// Listen is the address that serves all APIs. Advertise is the address at which others reach the node (default:
	// Listen).
	Listen, Advertise string
	// Listener, if set, is already open on Listen, so that tests can use a free port. The node closes it.
	Listener net.Listener
	// Join lists addresses of nodes in the cluster: HOST:PORT, or DNS names as dns:NAME:PORT and srv:NAME. One node is
	// enough; this node may be listed.
	Join []string
	// BootstrapExpect creates a new cluster automatically once this many of the nodes listed in Join are waiting for a
	// cluster. If it is 0, an operator has to call Init.
	BootstrapExpect int
	// ReplaceLost joins as a new node, and retires the node that had this address before, whose store is lost.
	ReplaceLost bool
	// LostNode is the name or ID of the only node that ReplaceLost may retire. If it is empty, any node may be.
	LostNode string
	// Security decides whether the node uses TLS, and with which certificates.
	Security authn.Options
	// Locality is the node's location, outermost tier first.
	Locality []*metapb.LocalityTier
	// Attributes are matched by placement constraints: ssd, gpu.
	Attributes []string
	// Shards lists the shard groups of the database for which this node has storage.
	Shards []shards.Group
	// Receivers are given the settings of configuration documents. The storages in Shards get their settings without
	// being listed here.
	Receivers []configsync.Receiver
	// Process restarts the node for rolling restarts and upgrades. If it is nil, these operations fail before they
	// change anything.
	Process configsync.Process
	// Warnings returns problems from outside the node, for its status. It may be nil, and must not block.
	Warnings func() []*clusterpb.Warning
	// Tracing selects the collector of traces. The zero value turns tracing off.
	Tracing tracing.Options
	// Version is the semantic version of the binary.
	Version string
	// Logger receives the node's log. A queue decouples it from the node, so its handler may block.
	Logger *slog.Logger
	// MaxRequestBytes and MaxTxnOps limit requests of the etcd API. Default: etcd's limits.
	MaxRequestBytes, MaxTxnOps int
	// Loops is the number of loops that run the node's ranges. 0: one per core.
	Loops int
	// ListenKeyspace maps keyspaces to further listen addresses. A client that connects to such an address and names no
	// keyspace gets that keyspace.
	ListenKeyspace map[string]string
	// QuotaBytes is the size of the node's store on disk at which the cluster stops accepting data. 0: unlimited.
	QuotaBytes int64
	// Memory is the memory for which the node sizes its caches and responses. 0: memory.Process.Shared.
	Memory memory.Limit
	// Retention limits the history of clients' keyspaces. The zero value keeps all history.
	Retention retention.Policy
	// OwnHistory is how long the history of Cairn's own keyspaces is kept. 0: maintenance.OwnHistory.
	OwnHistory time.Duration
	// UnsafeTesting lets any client inject disk and clock faults. Use it only in tests, with disposable data.
	UnsafeTesting bool
	// SupportDuration is how long the support lasts that the node requests for its leases. A failover after a crash
	// takes about that long. 0: the default of package support.
	SupportDuration time.Duration
	// WatchProgressInterval is how often idle watches receive the progress notifications they asked for. 0: etcd's
	// default.
	WatchProgressInterval time.Duration
	// StopTimeout bounds each phase of a graceful stop (see Node.Stop).
	StopTimeout time.Duration
}

// EnsureDefaults sets fields that are zero.
func (c *Config) EnsureDefaults() {
	c.Advertise = cmp.Or(c.Advertise, c.Listen)
	c.Shards = slices.Clone(c.Shards)
	for i := range c.Shards {
		if g := &c.Shards[i]; g.IsDataless() { // the service may have no clients
			g.Endpoint = cmp.Or(g.Endpoint, c.Advertise)
		}
	}
	c.MaxRequestBytes = cmp.Or(c.MaxRequestBytes, eval.MaxRequestBytes)
	c.MaxTxnOps = cmp.Or(c.MaxTxnOps, eval.MaxTxnOps)
	c.SupportDuration = cmp.Or(c.SupportDuration, support.SupportDuration)
	c.WatchProgressInterval = cmp.Or(c.WatchProgressInterval, watchhub.WatchProgressInterval)
	if c.WatchProgressInterval > 0 {
		c.WatchProgressInterval = max(c.WatchProgressInterval, MinWatchProgressInterval)
	}
	if c.Memory == 0 {
		c.Memory = memory.OfProcess().Shared()
	}
	c.Security.EnsureDefaults()
	c.OwnHistory = cmp.Or(c.OwnHistory, maintenance.OwnHistory)
	c.StopTimeout = cmp.Or(c.StopTimeout, stopTimeout)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
}

// Validate returns all problems, joined.
func (c *Config) Validate() error {
	var errs []error
	if c.StoreDir == "" {
		errs = append(errs, base.Settings{"store"}.Errorf("missing store directory: set {store} DIR"))
	}
	if err := membership.CheckListenAddress(c.Listen); err != nil {
		errs = append(errs, base.Settings{"listen"}.Errorf(
			"invalid listen address %q: %w: set {listen} HOST:PORT", c.Listen, err))
	}
	if err := membership.CheckAddress(c.Advertise); err != nil {
		errs = append(errs, base.Settings{"advertise", "listen"}.Errorf(
			"invalid advertised address: %w: set {advertise} to a HOST:PORT that other nodes can reach", err))
	}
	if err := membership.CheckAdvertised(c.Advertise, c.Join); err != nil {
		errs = append(errs, base.Settings{"advertise", "listen", "join"}.Wrap(err))
	}
	if c.Name != "" {
		if err := membership.CheckName(c.Name); err != nil {
			errs = append(errs, base.Settings{"name"}.Errorf("{name}: %w", err))
		}
	}
	if c.LostNode != "" && !c.ReplaceLost {
		errs = append(errs, base.Settings{"lost-node"}.Errorf("{lost-node} needs {replace-lost}"))
	}
	errs = append(errs, membership.CheckSources(c.Join, c.BootstrapExpect)...)
	for _, err := range []error{c.Security.Validate(), c.Tracing.Validate()} {
		if joined, ok := err.(interface{ Unwrap() []error }); ok {
			errs = append(errs, joined.Unwrap()...)
		}
	}
	for name, a := range c.ListenKeyspace {
		if membership.CheckListenAddress(a) != nil || name == "" {
			errs = append(errs, base.Settings{"listen-keyspace"}.Errorf(
				"{listen-keyspace} %s=%s: want NAME=HOST:PORT", name, a))
		}
	}
	for _, a := range c.Attributes {
		if a == "" || strings.ContainsAny(a, "=,:+-~ \t") {
			errs = append(errs, base.Settings{"attribute"}.Errorf(
				"{attribute} %q: want a word such as ssd, without = , : + - ~ or spaces", a))
		}
	}
	for _, err := range shards.CheckGroups(c.Shards) {
		errs = append(errs, base.Settings{"agent", "owner"}.Wrap(err))
	}
	errs = append(errs, c.checkLimits()...)
	supportConfig := support.Config{Self: 1, Incarnation: 1, Interval: c.supportInterval(), Duration: c.SupportDuration}
	supportConfig.EnsureDefaults()
	if err := supportConfig.Validate(); err != nil {
		errs = append(errs, base.Settings{"support-duration"}.Errorf(
			"{support-duration} %s: %w", c.SupportDuration, err))
	}
	if err := platform.CheckNode(); err != nil {
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// CheckFirstStart returns an error if the store directory is missing or empty, and a new node cannot join with this
// configuration. It creates nothing. A started node finds the same problems, but only after it has created its store.
func (c *Config) CheckFirstStart() error {
	entries, err := os.ReadDir(c.StoreDir)
	if isNew := err == nil && len(entries) == 0 || errors.Is(err, fs.ErrNotExist); !isNew {
		return nil
	}
	if len(c.Join) > 0 && c.numJoinPeers() == 0 && c.BootstrapExpect != 1 {
		return membership.RefuseSelfJoin(c.Advertise)
	}
	return c.checkJoinToken()
}

func (c *Config) checkLimits() (errs []error) {
	if c.QuotaBytes < 0 || c.QuotaBytes > 0 && c.QuotaBytes < quotaMin {
		errs = append(errs, base.Settings{"quota-backend-bytes"}.Errorf(
			"{quota-backend-bytes} %d: want at least %d, because the logs alone take about as much, or 0 for no quota",
			c.QuotaBytes, quotaMin))
	}
	if c.Memory != 0 && c.Memory < memory.MinLimit {
		errs = append(errs, fmt.Errorf("memory of %d bytes: want at least %d", c.Memory, memory.MinLimit))
	}
	if c.WatchProgressInterval < 0 {
		errs = append(errs, base.Settings{"watch-progress-notify-interval"}.Errorf(
			"{watch-progress-notify-interval} %s: must not be negative", c.WatchProgressInterval))
	}
	if c.OwnHistory < retention.RetentionMin {
		errs = append(errs, fmt.Errorf("history of Cairn's own keyspaces is set to %s: want at least %s",
			c.OwnHistory, retention.RetentionMin))
	}
	if c.MaxRequestBytes < 0 || c.MaxTxnOps < 0 {
		errs = append(errs, errors.New("limits cannot be negative"))
	}
	return errs
}

// ParseLocality parses key=value,key=value.
func ParseLocality(s string) ([]*metapb.LocalityTier, error) {
	if s == "" {
		return nil, nil
	}
	var tiers []*metapb.LocalityTier
	var errs []error
	seen := make(map[string]bool)
	for part := range strings.SplitSeq(s, ",") {
		key, value, ok := strings.Cut(part, "=")
		switch {
		case !ok || key == "" || value == "" || strings.ContainsAny(part, " \t"):
			errs = append(errs, base.Settings{"locality"}.Errorf(
				"{locality}: %q is not KEY=VALUE, such as zone=a", part))
		case seen[key]:
			errs = append(errs, base.Settings{"locality"}.Errorf("{locality}: duplicate tier %q", key))
		}
		seen[key] = true
		tiers = append(tiers, &metapb.LocalityTier{Key: key, Value: value})
	}
	return tiers, errors.Join(errs...)
}

// supportInterval is how often the node requests support. Three lost messages in a row end the support.
func (c *Config) supportInterval() time.Duration { return c.SupportDuration / 3 }
