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
		Router:     m.router,
		Store:      m.store,
		Members:    n.server.Cluster().Members,
		Targets:    m.delivery.Targets,
		AskAll:     n.server.Cluster().AskAll,
		Explain:    m.ops.Explain,
		UnixMicros: n.clock.UnixMicros,
		Logger:     n.cfg.Logger,
	})
}
