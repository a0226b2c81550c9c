package ranges

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/node/sysrecords"
)

// A node confirms the ID of a keyspace's name with `sys`. While `sys` does not answer, the node uses the last ID that
// it knows. That ID may belong to a dropped keyspace, but never to another one, because IDs are not reused. And a
// dropped keyspace keeps its name reserved while it can serve (see reserveName).

// nameCache holds the IDs of the keyspaces that clients can use. It is safe for concurrent use.
type nameCache struct {
	stale chan struct{}              // capacity 1: watchNames should read all names now
	saved map[string]base.KeyspaceID // the content of the file; only watchNames uses it

	mu        sync.Mutex
	confirmed map[string]confirmedID     // the names that Find has read recently
	known     map[string]base.KeyspaceID // the last known ID of every name
	sysSilent bool                       // a lookup has failed, and no list of all names has been read since
}

// confirmedID is the result of a lookup in `sys`.
type confirmedID struct {
	id    base.KeyspaceID
	until time.Time
}

// Find resolves a client's keyspace name. The result may be up to keyspaceNameTTL old, or older if `sys` does not
// answer within keyspaceNameWait.
func (m *Keyspaces) Find(ctx context.Context, name string) (base.KeyspaceID, error) {
	if name == "" || name == base.KeyspaceDefault.String() {
		return base.KeyspaceDefault, nil
	}
	for ks := base.KeyspaceRoot; ks < base.KeyspaceDefault; ks++ {
		if ks.String() == name {
			return 0, status.Errorf(codes.FailedPrecondition,
				"keyspace %s is internal: clients can only read it (Range, or cairn debug records)", name)
		}
	}
	id, usable := m.names.get(name)
	if usable {
		return id, nil
	}
	if err := sysrecords.CheckKeyspaceName(name); err != nil {
		return 0, err
	}
	lookupCtx, hasFallback := ctx, id != 0
	if hasFallback {
		var cancel context.CancelFunc
		lookupCtx, cancel = context.WithTimeout(ctx, keyspaceNameWait)
		defer cancel()
	}
	began := time.Now()
	rec, err := m.read(lookupCtx, name)
	switch {
	case err != nil && hasFallback && ctx.Err() == nil:
		m.names.onLookupFailed()
		return id, nil
	case err != nil:
		return 0, err
	case rec == nil || rec.State != metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE:
		m.names.forget(name)
		return 0, &base.NoKeyspace{Name: name}
	case rec.ShardGroup != nil:
		m.names.forget(name)
		return 0, status.Errorf(codes.FailedPrecondition,
			"%s is a shard group: its data is in your database, not in Cairn", name)
	}
	m.names.confirm(name, confirmedID{base.KeyspaceID(rec.KeyspaceId), began.Add(keyspaceNameTTL)})
	return base.KeyspaceID(rec.KeyspaceId), nil
}

// watchNames reads and saves all names until ctx ends. So a node also knows the keyspaces that its own clients have not
// used yet, to which the clients of a failed node turn.
func (m *Keyspaces) watchNames(ctx context.Context, node base.NodeID) {
	for {
		interval := keyspaceNamesInterval
		if err := m.readNames(ctx); err != nil && ctx.Err() == nil {
			m.cfg.Logger.Debug("cannot read the names of the keyspaces", "error", err)
			interval = keyspaceNameTTL
		}
		if err := m.names.save(m.cfg.NamesFile); err != nil {
			m.cfg.Logger.Warn("cannot save the names of the keyspaces", "file", m.cfg.NamesFile, "error", err)
		}
		select {
		case <-ctx.Done():
			return
		case <-m.names.stale:
		case <-periodic.After(node, interval):
		}
	}
}

// readNames replaces the known names by those in `sys`.
func (m *Keyspaces) readNames(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	records, err := m.List(ctx)
	if err != nil {
		return err
	}
	known := map[string]base.KeyspaceID{}
	for _, rec := range records {
		if rec.State == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE && rec.ShardGroup == nil {
			known[rec.Name] = base.KeyspaceID(rec.KeyspaceId)
		}
	}
	m.names.replace(known)
	return nil
}

// openNameCache returns a cache with the names in a file, which need not exist.
func openNameCache(path string, log *slog.Logger) *nameCache {
	c := &nameCache{
		stale:     make(chan struct{}, 1),
		confirmed: map[string]confirmedID{},
		known:     map[string]base.KeyspaceID{},
	}
	raw, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(raw, &c.saved)
	}
	if err == nil {
		maps.Copy(c.known, c.saved)
	} else if !errors.Is(err, fs.ErrNotExist) {
		log.Warn("cannot read the saved names of the keyspaces", "file", path, "error", err)
	}
	return c
}

// get returns the last known ID of a name, or 0. It reports whether the ID may be used without a lookup.
func (c *nameCache) get(name string) (id base.KeyspaceID, usable bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if recent, ok := c.confirmed[name]; ok && time.Now().Before(recent.until) {
		return recent.id, true
	}
	id, ok := c.known[name]
	return id, ok && c.sysSilent
}

func (c *nameCache) confirm(name string, result confirmedID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.confirmed) >= base.MaxCachedKeyspaceNames {
		clear(c.confirmed)
	}
	c.confirmed[name] = result
	if c.known[name] != result.id {
		c.known[name] = result.id
		c.markStale()
	}
}

func (c *nameCache) forget(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.confirmed, name)
	delete(c.known, name)
}

// onLookupFailed keeps further requests from waiting for `sys` until it has answered watchNames.
func (c *nameCache) onLookupFailed() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sysSilent = true
	c.markStale()
}

func (c *nameCache) markStale() {
	select {
	case c.stale <- struct{}{}:
	default:
	}
}

func (c *nameCache) replace(known map[string]base.KeyspaceID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.known, c.sysSilent = known, false
}

// save writes the known names to a file, unless it has them already.
func (c *nameCache) save(path string) error {
	c.mu.Lock()
	known := maps.Clone(c.known)
	c.mu.Unlock()
	if maps.Equal(known, c.saved) {
		return nil
	}
	raw, err := json.Marshal(known)
	if err != nil {
		return err
	}
	if err := platform.WriteFile(path, raw, 0o600); err != nil {
		return err
	}
	c.saved = known
	return nil
}
