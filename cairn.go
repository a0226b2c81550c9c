package cairn

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/meta/retention"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/configsync"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/shards"
	"github.com/cairndb/cairn/node/tracing"
	"github.com/cairndb/cairn/shard"
)

// Config configures a Node. Only Store is required: a node without Join is a single-node cluster.
type Config struct {
	// Store is the directory for the node's metadata, created if missing. Only one process can use it.
	Store string
	// Name is the node's name, unique in the cluster. Default: derived from the host name.
	Name string
	// Listen is the address on which the node listens for other nodes and for clients of Cairn. Default:
	// 127.0.0.1:7400. Advertise is the address at which they reach the node. Default: Listen.
	Listen, Advertise string
	// Join lists the addresses of the cluster's first nodes, this one included. They create the cluster once all of
	// them run. A node that is added later lists some existing members, but not itself.
	Join []string
	// BootstrapExpect is the number of nodes that create the cluster. Default: the length of Join if it contains this
	// node's advertised address. Otherwise the node only joins. A node that creates a cluster alone first listens for
	// 5 s for members of an existing cluster, unless its address is a loopback address.
	BootstrapExpect int
	// Token lets the node join or create a secure cluster. The first nodes share a token from cairn token create
	// --bootstrap; later nodes get theirs from cairn token create. A new node that other machines can reach is secure,
	// and needs a token unless it is alone. See docs/how-to/security.md.
	Token string
	// Insecure accepts connections without TLS: anyone who can reach the node can do everything.
	Insecure bool
	// Hosts are further names and IP addresses at which clients reach a secure node.
	Hosts []string
	// CertFile and KeyFile replace the certificate that clients see, and ClientCAFile has further CAs of client
	// certificates. All are in PEM, and are reloaded when they change.
	CertFile, KeyFile, ClientCAFile string
	// Locality is where the node is, outermost tier first: "region=eu,zone=a". Copies of a shard are spread over
	// different localities.
	Locality string
	// Attributes are words that placement constraints can match, such as "ssd".
	Attributes []string
	// Shards lists the shard groups for which this process has storage.
	Shards []ShardGroup
	// Documents maps the names of configuration documents to their receivers. The storage of a shard group needs no
	// entry: see ShardGroup.Document.
	Documents map[string]shard.Configurable
	// Restart is called when it is this node's turn in a rolling restart. It must not block: arrange for Stop to be
	// called, and for the process to start again. If Restart is nil, "cairn restart" fails before it changes anything.
	Restart func()
	// ReplaceLost lets a node with an empty Store retire the previous node at its address, whose store is lost.
	// It is implied if the storage of each of the node's groups is a shard.Owner.
	ReplaceLost bool
	// SupportDuration is how long the support of other nodes lasts, which is their promise not to replace the node's
	// leaders. The default, 240 ms, adapts to slow links and busy machines. To avoid failovers, set the policy
	// failover_after instead.
	SupportDuration time.Duration
	// QuotaBytes is the size of the node's store at which the cluster stops accepting keys. Default: unlimited.
	QuotaBytes int64
	// MemoryBytes is the memory for which the node sizes its caches and responses, at least 128 MiB. The node refuses a
	// read whose response exceeds a sixteenth of it. Default: a quarter of what the process may use, and at most 1 GiB.
	// The node changes no setting of Go's garbage collector, so set GOMEMLIMIT if the process has a memory limit.
	MemoryBytes int64
	// CompactionMode and CompactionRetention limit the history of keys, like etcd's --auto-compaction-mode and
	// --auto-compaction-retention: "periodic" with "30m", or "revision" with "1000". Default: all history is kept.
	CompactionMode, CompactionRetention string
	// WatchProgressInterval is how often idle watches get the progress notifications they asked for. Default: etcd's.
	WatchProgressInterval time.Duration
	// UnsafeTesting lets anyone who can reach the node inject disk and clock faults. Use it only in tests.
	UnsafeTesting bool
	// OTLPEndpoint is the URL of an OpenTelemetry collector that gets the node's traces over HTTP. Default: no traces.
	// See docs/how-to/monitoring.md.
	OTLPEndpoint string
	// Logger receives the node's log, including why Start is waiting. Default: none. The node never waits for the
	// logger. It queues the records, and drops the oldest if the logger does not keep up. Before Stop returns or Fatal
	// delivers an error, the node waits up to three seconds for the queue to drain.
	Logger *slog.Logger
}

// ShardGroup is the storage of this process for a shard group. The group itself is created once, with cairn shard-group
// create or client.CreateShardGroup, unless Shards is set.
type ShardGroup struct {
	Name     string
	Endpoint string // HOST:PORT at which the database's clients and its other nodes reach this process
	Storage  shard.Storage
	// Raft replaces Storage if the database runs Raft for each shard, and so elects its own leaders.
	Raft shard.Raft
	// Socket replaces Storage if the database runs in another process: it is the Unix socket of that agent (package
	// shard/agent).
	Socket string
	// Document is the configuration document for a storage that is shard.Configurable. Default: Name.
	Document string
	// Shards is the number of shards, if Storage is a shard.Owner. Start then creates the group, or fails if it exists
	// with another number. Endpoint is optional for such a group. See docs/how-to/owners.md.
	Shards int
	// Partition lets the shards of such a group split and merge. Shards is then only their initial number, which must
	// be 1 for shard.ByKey. Start fails if the group exists with another partition.
	Partition shard.Partition
}

// Node is a running node.
type Node struct{ inner *node.Node }

// Start starts a node, and returns when it is a member of its cluster and serves. If ctx ends earlier, the error says
// what the node was waiting for. Cairn may call the storage before Start returns, so the database must already accept
// connections of its other nodes.
func Start(ctx context.Context, cfg Config) (*Node, error) {
	n, err := start(ctx, cfg)
	if err != nil {
		return nil, startError{err}
	}
	return n, nil
}

func start(ctx context.Context, cfg Config) (*Node, error) {
	locality, err := node.ParseLocality(cfg.Locality)
	if err != nil {
		return nil, err
	}
	keep, err := retention.Parse(cmp.Or(cfg.CompactionMode, "periodic"), cmp.Or(cfg.CompactionRetention, "0"))
	if err != nil {
		return nil, fmt.Errorf("Config.CompactionMode and Config.CompactionRetention: %w", err)
	}
	listen := cmp.Or(cfg.Listen, "127.0.0.1:7400")
	c := node.Config{
		StoreDir:              cfg.Store,
		Name:                  cfg.Name,
		Listen:                listen,
		Advertise:             cfg.Advertise,
		Join:                  cfg.Join,
		BootstrapExpect:       cfg.BootstrapExpect,
		Locality:              locality,
		Attributes:            cfg.Attributes,
		ReplaceLost:           cfg.ReplaceLost,
		UnsafeTesting:         cfg.UnsafeTesting,
		Logger:                cfg.Logger,
		Version:               base.Release,
		SupportDuration:       cfg.SupportDuration,
		QuotaBytes:            cfg.QuotaBytes,
		Memory:                memory.Limit(cfg.MemoryBytes),
		Retention:             keep,
		WatchProgressInterval: cfg.WatchProgressInterval,
		Tracing:               tracing.Options{Endpoint: cfg.OTLPEndpoint},
		Security: authn.Options{
			Token:        cfg.Token,
			Insecure:     cfg.Insecure,
			Hosts:        cfg.Hosts,
			CertFile:     cfg.CertFile,
			KeyFile:      cfg.KeyFile,
			ClientCAFile: cfg.ClientCAFile,
		},
	}
	self := cmp.Or(cfg.Advertise, listen)
	if len(c.Join) == 0 {
		c.Join = []string{self}
	}
	if c.BootstrapExpect == 0 && slices.Contains(c.Join, self) {
		c.BootstrapExpect = len(c.Join)
	}
	for _, g := range cfg.Shards {
		c.Shards = append(c.Shards, shards.Group(g))
	}
	for _, name := range slices.Sorted(maps.Keys(cfg.Documents)) {
		c.Receivers = append(c.Receivers, configsync.Receiver{Document: name, Configurable: cfg.Documents[name]})
	}
	if cfg.Restart != nil {
		c.Process = restarter(cfg.Restart)
	}
	l, err := net.Listen("tcp", listen)
	if err != nil {
		return nil, err
	}
	c.Listener = l
	n, err := node.New(c)
	if err != nil {
		return nil, errors.Join(err, l.Close())
	}
	if err := n.Start(ctx); err != nil {
		return nil, err
	}
	select {
	case <-n.Ready():
		return &Node{n}, nil
	case err = <-n.Fatal():
	case <-ctx.Done():
		err = base.SettingErrorf("%w: %v", ctx.Err(), n.NotMember())
	}
	_ = n.Stop(context.Background()) // err is the one to report
	return nil, err
}

// Credentials returns a value for client.Config.Credentials. A client that uses it has the identity of this node, and
// therefore all rights.
func (n *Node) Credentials() credentials.TransportCredentials { return n.inner.Credentials() }

// Fatal returns a channel that receives at most one error. After that error the node serves nothing, and none of its
// copies leads. The caller should then call Stop.
func (n *Node) Fatal() <-chan error { return n.inner.Fatal() }

// Stop hands the leadership of all shards over, then stops the node. It returns at most a few seconds after ctx ends.
// It gives up earlier on hand-overs that make no progress for 10 seconds. Asynchronous shards that remain then get a
// minute more. With a context that has already ended, it hands nothing over.
// If the function of a shard.Owner does not return, Stop reports that, and the process should exit.
func (n *Node) Stop(ctx context.Context) error { return n.inner.Stop(ctx) }

// WatchConfig yields the settings that this node has for a document, and then each change, until ctx ends or the node
// stops. It may skip versions, and does not resolve secrets. To refuse settings, or to confirm them to a rollout, use
// Config.Documents instead.
func (n *Node) WatchConfig(ctx context.Context, document string) iter.Seq[shard.Config] {
	return func(yield func(shard.Config) bool) {
		_ = n.inner.Delivery().Watch(ctx, document, "" /* group */, func(c *clusterpb.WatchConfigResponse) error {
			if !yield(shard.Config{Version: c.Version, Settings: c.Settings, Features: c.Features}) {
				return context.Canceled
			}
			return nil
		})
	}
}

// startError rewords an error of the node, so that it names the fields of Config instead of the flags of cairn start.
type startError struct{ cause error }

var fieldOfSetting = map[string]string{
	"store":                          "Store",
	"name":                           "Name",
	"listen":                         "Listen",
	"advertise":                      "Advertise",
	"join":                           "Join",
	"bootstrap-expect":               "BootstrapExpect",
	"token":                          "Token",
	"insecure":                       "Insecure",
	"san":                            "Hosts",
	"cert":                           "CertFile",
	"key":                            "KeyFile",
	"client-ca":                      "ClientCAFile",
	"locality":                       "Locality",
	"attribute":                      "Attributes",
	"replace-lost":                   "ReplaceLost",
	"otlp-endpoint":                  "OTLPEndpoint",
	"support-duration":               "SupportDuration",
	"quota-backend-bytes":            "QuotaBytes",
	"watch-progress-notify-interval": "WatchProgressInterval",
}

func (e startError) Unwrap() error { return e.cause }

func (e startError) Error() string {
	return base.DescribeError(e.cause, func(setting string) string {
		if field, ok := fieldOfSetting[setting]; ok {
			return "Config." + field
		}
		return base.FlagName(setting)
	})
}

// restarter implements configsync.Process. Cairn is upgraded together with the program that embeds it, so there are no
// other binaries.
type restarter func()

func (r restarter) Restart(*metapb.RestartTarget) error    { r(); return nil }
func (restarter) CheckRestart(*metapb.RestartTarget) error { return nil }
func (restarter) Binaries() []string                       { return nil }
func (restarter) LastFailure() *metapb.RestartFailure      { return nil }
