package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/declare"
	"github.com/cairndb/cairn/node/drills"
	"github.com/cairndb/cairn/node/security/vault"
	"github.com/cairndb/cairn/shard"
)

// This file builds the parts that give the storage of a shard group its credentials, declarations and drills.

func (n *Node) newVault(m *member) *vault.Vault {
	var groups []vault.Group
	for _, g := range n.cfg.Shards {
		host, _, _ := net.SplitHostPort(g.Endpoint) // Validate has checked it
		groups = append(groups, vault.Group{
			Name:    g.Name,
			Host:    host,
			Storage: func() (shard.Securable, error) { return m.shards.Securable(g.Name) },
			Names:   func() ([]string, bool) { return m.delivery.HostNames(n.documentOf(g.Name), g.Name) },

			ApplySecrets: func(ctx context.Context) error { return m.delivery.ApplySecrets(ctx, g.Name) },
		})
	}
	return vault.New(vault.Config{
		Node:      n.disk.Node(),
		ClusterID: n.disk.Identity().ClusterId,
		Dir:       filepath.Join(n.cfg.StoreDir, "vault"),
		Groups:    groups,
		Cluster:   m.router,
		Nodes:     n.registry.Nodes,
		SealKey:   n.creds.SealKey,
		Lifetime:  n.cfg.Security.Lifetime,
		Now:       func() time.Time { return time.UnixMicro(n.clock.UnixMicros()) },
		Logger:    n.cfg.Logger,
	})
}

func (n *Node) newDeclarations(m *member) *declare.Service {
	return declare.New(declare.Config{
		Cluster:    m.router,
		LongConn:   func(node base.NodeID) grpc.ClientConnInterface { return m.transport.Conn(node) },
		ListShards: n.server.Cluster().ListShards,
		Storage:    m.shards.Declarer,
		Document:   n.documentOf,
		OwnRecord:  deliveryHost{node: n}.OwnRecord,
		Secret:     n.secrets(m),
		Secrets:    m.vault.Secrets,
		Sync:       m.vault.Sync,
		UnixMicros: n.clock.UnixMicros,

		ApplySecrets: m.delivery.ApplySecrets,
	})
}

func (n *Node) newDrills(m *member) *drills.Service {
	return drills.New(drills.Config{
		Sys:        m.router,
		Admin:      n.server.Cluster(),
		Conn:       func(node base.NodeID) grpc.ClientConnInterface { return m.transport.Conn(node) },
		Lock:       m.declarations.LockDeclarations,
		Storage:    m.shards.Driller,
		Secrets:    m.vault.Secrets,
		Now:        m.store.Now,
		UnixMicros: n.clock.UnixMicros,
		Events:     m.events,
	})
}

// documentOf returns the name of the document with a group's settings.
func (n *Node) documentOf(group string) string {
	for _, g := range n.cfg.Shards {
		if g.Name == group {
			return cmp.Or(g.Document, group)
		}
	}
	return group
}

// secrets returns the function that resolves ${secret:NAME} for a group: to the node's file if it exists, and otherwise
// to the value that the cluster stores. The group may be empty. The caller has checked the name.
func (n *Node) secrets(m *member) func(group, name string) (string, error) {
	return func(group, name string) (string, error) {
		content, fileErr := os.ReadFile(filepath.Join(n.cfg.StoreDir, "secrets", name))
		if fileErr == nil {
			return strings.TrimRight(string(content), "\r\n"), nil
		}
		if group == "" || !errors.Is(fileErr, fs.ErrNotExist) {
			return "", fmt.Errorf("cannot read the secret %s: %w", name, fileErr)
		}
		value, err := m.vault.Secret(group, name)
		if errors.Is(err, vault.ErrNoSecret) {
			err = fmt.Errorf("%w: create that file, or run cairn secret set %s/%s", fileErr, group, name)
		}
		if err != nil {
			return "", fmt.Errorf("cannot read the secret %s: %w", name, err)
		}
		return value, nil
	}
}
