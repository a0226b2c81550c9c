// Package vault keeps the secrets and the certificate authority (CA) of each shard group, and gives them to the group's
// storage on this node (docs/design/deployment.md).
//
// The records are in `sys`, encrypted for the nodes that run an agent of the group: its readers (sealed.go). Each
// reader shares them with new readers, keeps a copy on its disk (sync.go), and signs the certificate of the local agent
// (authority.go). So a node renews that certificate, and resolves secrets, while `sys` has no quorum. Any node serves
// the operators' requests (service.go).
package vault

import (
	"context"
	"crypto/ecdh"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// Cluster reads and writes `sys`, and calls other nodes. router.Router implements it.
type Cluster interface {
	sysrecords.KV
	Conn(base.NodeID) grpc.ClientConnInterface
}

// Group is a shard group for which this node has storage.
type Group struct {
	Name string
	Host string // of the group's endpoint on this node
	// Storage returns nil if the storage takes no credentials, and an error if it cannot be asked now.
	Storage func() (shard.Securable, error)
	// Names returns the further names for the certificate. ok is false while the group's document is unknown.
	Names func() (names []string, ok bool)
	// ApplySecrets returns when the group's settings have the values that Vault.Secret returns.
	ApplySecrets func(context.Context) error
}

// Config configures a Vault. All fields but Groups are required.
type Config struct {
	Node      base.NodeID
	ClusterID uint64
	Dir       string // for one file per group
	Groups    []Group
	Cluster   Cluster
	Nodes     func() []*metapb.NodeRecord // the records that this node knows; they may be outdated
	SealKey   func() *ecdh.PrivateKey     // returns nil while the cluster is insecure
	Lifetime  time.Duration               // of the certificates
	Now       func() time.Time
	Logger    *slog.Logger
}

// Vault is safe for concurrent use.
type Vault struct {
	clusterpb.UnimplementedVaultServer
	clusterpb.UnimplementedVaultPeerServer
	cfg    Config
	groups map[string]*localGroup

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// localGroup is the state of a Group.
type localGroup struct {
	Group
	state   atomic.Pointer[clusterpb.VaultState] // immutable; nil until it has been read from the disk or from `sys`
	saved   *clusterpb.VaultState                // the content of the file, or nil; guarded by syncing
	syncing *semaphore.Weighted                  // serializes sync, so that an older read never replaces a newer one
	wake    chan struct{}                        // capacity 1
}

// ErrNoSecret means that a group has no secret with the requested name.
var ErrNoSecret = errors.New("no such secret")

// New returns a Vault that knows what it has stored in Config.Dir. Start runs it.
func New(cfg Config) *Vault {
	v := &Vault{cfg: cfg, groups: map[string]*localGroup{}}
	v.ctx, v.cancel = context.WithCancel(context.Background())
	for _, g := range cfg.Groups {
		local := &localGroup{Group: g, syncing: semaphore.NewWeighted(1), wake: make(chan struct{}, 1)}
		v.groups[g.Name] = local
		state := &clusterpb.VaultState{}
		raw, err := os.ReadFile(v.path(g.Name))
		if err == nil {
			err = proto.Unmarshal(raw, state)
		}
		if err == nil {
			local.state.Store(state)
			local.saved = state
		} else if !errors.Is(err, fs.ErrNotExist) { // `sys` has all that is needed to replace the file
			cfg.Logger.Warn("cannot read the saved credentials of a group", "group", g.Name, "error", err)
		}
	}
	return v
}

func (v *Vault) path(group string) string { return filepath.Join(v.cfg.Dir, group) }

// Start starts the background work.
func (v *Vault) Start() {
	for _, g := range v.cfg.Groups {
		v.wg.Go(func() { v.run(v.groups[g.Name]) })
	}
	if v.cfg.Node == sysrecords.FounderID && v.cfg.SealKey() != nil {
		v.wg.Go(v.passOnRestored)
	}
}

// Stop stops the background work.
func (v *Vault) Stop() {
	v.cancel()
	v.wg.Wait()
}

// Wake makes all groups sync soon. Call it when the nodes or a document have changed. It does not block.
func (v *Vault) Wake() {
	for _, g := range v.cfg.Groups {
		select {
		case v.groups[g.Name].wake <- struct{}{}:
		default:
		}
	}
}

// Secret returns the value of a secret, as of the latest sync. The error is ErrNoSecret, or wraps shard.ErrBusy if this
// node has not received the secret yet.
func (v *Vault) Secret(group, name string) (string, error) {
	g, key := v.groups[group], v.cfg.SealKey()
	if g == nil || key == nil {
		return "", ErrNoSecret
	}
	state := g.state.Load()
	if state == nil {
		return "", fmt.Errorf("%w: the node has not read the secrets of %s yet", shard.ErrBusy, group)
	}
	for _, s := range state.Secrets {
		if s.Name != name {
			continue
		}
		value, err := open(s.Value, sysrecords.GroupSecretKey(group, name), key)
		if err != nil {
			return "", fmt.Errorf("%w: %w: see cairn secret ls", shard.ErrBusy, err)
		}
		return string(value), nil
	}
	return "", ErrNoSecret
}

// Secrets returns those secrets of a group that Secret can return, by name.
func (v *Vault) Secrets(group string) map[string]string {
	all := map[string]string{}
	if g := v.groups[group]; g != nil {
		for _, s := range g.state.Load().GetSecrets() {
			if value, err := v.Secret(group, s.Name); err == nil {
				all[s.Name] = value
			}
		}
	}
	return all
}
