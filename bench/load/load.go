// Package load generates load on any server with etcd's v3 API. It uses etcd's public Go client, which favors no server, and runs in a separate
// process (cmd/load), so that its CPU use can be separated from the servers'.
//
// Clients rotate through the connections with each operation. So each endpoint gets the same share of the load, wherever the leader is.
package load

import (
	"crypto/tls"
	"errors"
	"fmt"

	"github.com/cairndb/cairn/bench/closedloop"
)

// Operations.
const (
	Put     = "put"     // put of one key
	Get     = "get"     // linearizable get of one key
	Preload = "preload" // put every key once, in transactions of PreloadBatch puts; ignores warm-up and length
)

// PreloadBatch is the number of puts in a transaction of Preload. It is etcd's default limit.
const PreloadBatch = 128

// KeyBytes is the size of a key.
const KeyBytes = 16

// Config is the configuration of a run.
type Config struct {
	closedloop.Config
	Endpoints  []string // host:port
	Op         string   // one of the operations
	Conns      int      // must be a multiple of the number of endpoints
	Keys       int      // number of keys; operations choose them at random with equal probability
	ValueBytes int      // size of a value; values are random, so that compression has no effect
	// Keyspace is sent in the metadata of each call, unless it is empty. etcd ignores it.
	Keyspace string
	TLS      *tls.Config // nil: plain connections
}

// KeyspaceHeader is the metadata key for the keyspace in calls to Cairn.
const KeyspaceHeader = "cairn-keyspace"

// Validate returns all errors of the configuration.
func (c *Config) Validate() error {
	errs := []error{c.Config.Validate()}
	if len(c.Endpoints) == 0 {
		errs = append(errs, errors.New("no endpoints"))
	} else if c.Conns <= 0 || c.Conns%len(c.Endpoints) != 0 {
		errs = append(errs, fmt.Errorf("%d connections: must be a multiple of the number of endpoints, %d", c.Conns, len(c.Endpoints)))
	}
	if c.Op != Put && c.Op != Get && c.Op != Preload {
		errs = append(errs, fmt.Errorf("unknown operation %q, want %s, %s or %s", c.Op, Put, Get, Preload))
	}
	if c.Keys <= 0 || c.ValueBytes <= 0 {
		errs = append(errs, fmt.Errorf("%d keys with values of %d bytes: both must be above 0", c.Keys, c.ValueBytes))
	}
	return errors.Join(errs...)
}
