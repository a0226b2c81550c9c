package platform

import (
	"log/slog"
	"net"
)

type listener struct {
	net.Listener
	table *FileTable
}

type conn struct {
	net.Conn
	slot *FileSlot
}

// LimitListener limits the connections of an auxiliary listener, such as one for health checks, to a small share of the
// open files. A connection counts as used when it has sent something.
func LimitListener(l net.Listener, logger *slog.Logger) net.Listener {
	share := min(MaxOpenFiles()/auxiliaryDivisor, auxiliaryMax)
	return listener{l, NewFileTable(share, share, logger)}
}

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return conn{c, l.table.Add(c)}, nil
}

// Read implements net.Conn.
func (c conn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.slot.Use()
	}
	return n, err
}

// Close implements net.Conn.
func (c conn) Close() error {
	defer c.slot.Release()
	return c.Conn.Close()
}
