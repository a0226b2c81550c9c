package node

import (
	"context"
	"maps"
	"net"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// listen opens the listeners.
func (n *Node) listen(ctx context.Context) (err error) {
	var lc net.ListenConfig
	if n.listener = n.cfg.Listener; n.listener == nil {
		if n.listener, err = lc.Listen(ctx, "tcp", n.cfg.Listen); err != nil {
			return base.SettingErrorf("cannot listen on %s: %w: give another {listen}, or stop what uses it",
				n.cfg.Listen, err)
		}
	}
	n.keyspaceByPort = make(map[int]string)
	for _, name := range slices.Sorted(maps.Keys(n.cfg.ListenKeyspace)) {
		l, err := lc.Listen(ctx, "tcp", n.cfg.ListenKeyspace[name])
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
