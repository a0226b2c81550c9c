package server

import (
	"cmp"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/histogram"
	"github.com/cairndb/cairn/node/security/authz"
)

// otherKeyspaces is the label of the keyspaces beyond MaxMetricsKeyspaces. No keyspace can have this name.
const otherKeyspaces = "(other)"

// keyspaceCounts counts the unary calls for keys and leases by keyspace. The first MaxMetricsKeyspaces keyspaces that
// get a call have their own counts until the node restarts, and the rest are counted together as otherKeyspaces.
type keyspaceCounts struct {
	byName sync.Map     // of *keyspaceCount
	named  atomic.Int64 // the number of entries in byName
	mu     sync.Mutex   // for additions
}

type keyspaceCount struct {
	took   histogram.Histogram
	failed atomic.Uint64
}

// KeyspaceCount holds the counts of the calls for a keyspace's keys and leases.
type KeyspaceCount struct {
	Name   string
	Took   histogram.Totals
	Failed uint64 // calls that failed through no fault of the client
}

// record counts an admitted call with the status that its client gets. It leaves out Lock and Campaign, whose duration
// depends on other clients.
func (k *keyspaceCounts) record(pass *authz.Pass, took time.Duration, err error) {
	if pass.Method.Needs == authz.Keys && !waitsForClients(pass.Method.Name) {
		k.of(cmp.Or(pass.KeyspaceName(), base.KeyspaceDefault.String())).record(took, err)
	}
}

func (k *keyspaceCounts) of(name string) *keyspaceCount {
	c, ok := k.byName.Load(name)
	if !ok && k.named.Load() >= MaxMetricsKeyspaces {
		c, ok = k.byName.Load(otherKeyspaces)
	}
	if !ok {
		c = k.add(name)
	}
	return c.(*keyspaceCount)
}

func (k *keyspaceCounts) add(name string) any {
	k.mu.Lock()
	defer k.mu.Unlock()
	if _, ok := k.byName.Load(name); !ok && k.named.Load() >= MaxMetricsKeyspaces {
		name = otherKeyspaces
	}
	c, existed := k.byName.LoadOrStore(strings.Clone(name), &keyspaceCount{})
	if !existed {
		k.named.Add(1)
	}
	assert.Debug(k.named.Load() <= MaxMetricsKeyspaces+1, "too many keyspaces have their own series")
	return c
}

func (c *keyspaceCount) record(took time.Duration, err error) {
	c.took.Record(took)
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Internal, codes.DataLoss, codes.Unknown:
		c.failed.Add(1)
	}
}

// KeyspaceCounts returns the counts since the start, in any order.
func (s *Server) KeyspaceCounts() (out []KeyspaceCount) {
	for name, c := range s.keyspaceCounts.byName.Range {
		c := c.(*keyspaceCount)
		out = append(out, KeyspaceCount{Name: name.(string), Took: c.took.Totals(), Failed: c.failed.Load()})
	}
	return out
}
