package authn

import (
	"context"
	"net"

	"github.com/cairndb/cairn/transport/checksum"
)

// Connections between insecure nodes have checksums, because they lack the integrity that TLS provides.

// AcceptChecksums returns the connection on which to serve gRPC to a caller without TLS.
func (c *Credentials) AcceptChecksums(raw net.Conn) (net.Conn, error) {
	return checksum.Server(raw, c.onDamage)
}

// DamagedConnections returns the number of connections that have ended with a wrong checksum.
func (c *Credentials) DamagedConnections() uint64 { return c.damaged.Load() }

// offerChecksums is the dialer's counterpart of AcceptChecksums.
func (c *Credentials) offerChecksums(ctx context.Context, raw net.Conn) (net.Conn, error) {
	stop := context.AfterFunc(ctx, func() { _ = raw.Close() })
	conn, err := checksum.Client(raw, c.onDamage)
	if !stop() {
		return nil, ctx.Err()
	}
	if err != nil {
		_ = raw.Close() // the error of the handshake is the one to report
		return nil, err
	}
	return conn, nil
}

func (c *Credentials) onDamage(from net.Addr) {
	c.damaged.Add(1)
	c.cfg.Logger.Warn("received damaged data from another node; closing the connection", "from", from.String())
}
