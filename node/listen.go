package node

import (
	"context"
	"maps"
	"net"
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/membership"
)

// listen opens the listeners.
func (n *Node) listen(ctx context.Context) (err error) {
	n.listener = n.cfg.Listener
	if n.listener == nil {
		n.listener, err = n.hosts.Listen(ctx, n.cfg.Listen)
		if err != nil {
			return base.SettingErrorf("cannot listen on %s: %w: give another {listen}, or stop what uses it",
				n.cfg.Listen, err)
		}
		if err := checkLoopback(ctx, &n.cfg, n.listener.Addr()); err != nil {
			return err
		}
	}
	n.keyspaceByPort = make(map[int]string)
	for _, name := range slices.Sorted(maps.Keys(n.cfg.ListenKeyspace)) {
		l, err := n.hosts.Listen(ctx, n.cfg.ListenKeyspace[name])
		if err != nil {
			return base.SettingErrorf(
				"cannot listen on %s for the keyspace %s: %w: give another address with {listen-keyspace}",
				n.cfg.ListenKeyspace[name], name, err)
		}
		n.keyspaceListeners = append(n.keyspaceListeners, l)
		n.keyspaceByPort[l.Addr().(*net.TCPAddr).Port] = name
	}
	return nil
}

// checkLoopback notices that the name in cfg.Listen has resolved to a loopback address, as a machine's own name does
// on Debian. That is an error if the node is to join other machines. Otherwise it may be intended.
func checkLoopback(ctx context.Context, cfg *Config, bound net.Addr) error {
	if membership.IsLoopback(cfg.Listen) || !membership.IsLoopback(bound.String()) {
		return nil
	}
	if other := membership.FindRemote(ctx, cfg.Join); other != "" && cfg.Advertise == cfg.Listen {
		return base.SettingErrorf("%s resolves to %s on this machine, which %s cannot reach: "+
			"correct /etc/hosts, or set {advertise} %[1]s and {listen} :PORT", cfg.Listen, bound, other)
	}
	cfg.Logger.Warn("other machines cannot reach this node, because its name resolves to a loopback address",
		"listen", cfg.Listen, "address", bound, "remedy", "correct /etc/hosts, or listen on :PORT")
	return nil
}

// listeners returns the open listeners.
func (n *Node) listeners() []net.Listener {
	return slices.DeleteFunc(append([]net.Listener{n.listener, n.adminListener}, n.keyspaceListeners...),
		func(l net.Listener) bool { return l == nil })
}

func (n *Node) closeListeners() {
	for _, l := range n.listeners() {
		_ = l.Close() // nothing was served on it
	}
}

// Addr returns the address that the node listens on.
func (n *Node) Addr() string { return n.listener.Addr().String() }
