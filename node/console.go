package node

import (
	"path/filepath"

	"github.com/cairndb/cairn/node/console"
)

// newConsole connects the console to the parts that it reads. The console must start after these parts were provided to
// the server.
func (n *Node) newConsole(m *member) *console.Console {
	return console.New(console.Config{
		Node:       n.disk.Node(),
		Path:       filepath.Join(n.cfg.StoreDir, "console"),
		Inspector:  m.inspector,
		Store:      m.store,
		Targets:    m.delivery.Targets,
		UnixMicros: n.clock.UnixMicros,
		Logger:     n.cfg.Logger,
	})
}
