package client

import (
	"fmt"
	"sync"
	"sync/atomic"
)

// Client is a client of one cluster: its connections, and a cache of routes. It is also the KV of Config.Keyspace.
type Client struct {
	KV

	cfg          Config
	conns        *conns
	routes       *routes
	watches      *watches
	nextEndpoint atomic.Uint64 // rotates the endpoint that requests without a known route start with
	stats        counters

	keepersMu sync.Mutex
	keepers   map[string]*keeper // by keyspace
}

// New returns a client. It does not connect before the first request.
func New(cfg Config) (*Client, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("client: %w", err)
	}
	c := &Client{cfg: cfg, routes: newRoutes(cfg.CachedRanges), keepers: make(map[string]*keeper)}
	c.conns = newConns(&c.cfg)
	c.watches = &watches{client: c, shared: make(map[streamKey]*watchStream)}
	c.KV = c.Keyspace(cfg.Keyspace)
	return c, nil
}

// Close closes all connections. Pending calls fail; pending writes are Ambiguous.
func (c *Client) Close() error {
	c.conns.close()
	return nil
}

// Keyspace returns the KV of a keyspace. It sends no request, so the keyspace need not exist yet.
func (c *Client) Keyspace(name string) KV { return KV{client: c, keyspace: name} }

type counters struct{ sent, direct, retried, ambiguous atomic.Uint64 }

// Stats counts the requests of all KVs of a client since its creation. Nearly all should be Direct.
type Stats struct {
	Sent      uint64 // requests sent, including retries
	Direct    uint64 // of these, successful ones sent directly to the range's leader
	Retried   uint64 // tries after the first
	Ambiguous uint64 // writes with unknown outcome
	Batched   uint64 // tries that were put into batches
}

// Stats returns the current counters.
func (c *Client) Stats() Stats {
	return Stats{
		Sent:      c.stats.sent.Load(),
		Direct:    c.stats.direct.Load(),
		Retried:   c.stats.retried.Load(),
		Ambiguous: c.stats.ambiguous.Load(),
		Batched:   c.conns.batched.Load(),
	}
}
