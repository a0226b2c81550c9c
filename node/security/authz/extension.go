package authz

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Some of etcd's clients log in only once, and expect each use of their token to extend its lifetime. A node keeps the
// new expiry, called an extension, in memory, and shares it through `sys`. So the token stays valid if the client moves
// to another node, or if the node restarts.

// extensions holds the expiries of used tokens, in Unix seconds by tokenID. The zero value is empty.
type extensions struct {
	mu      sync.Mutex
	own     map[uint64]int64 // from uses on this node
	others  map[uint64]int64 // as last read from `sys`
	unsaved bool             // own has changed
}

// extendIfValid reports whether a token is still valid, and if so extends it to TokenLifetime from now. signedExpiry is
// the expiry that the token itself contains.
func (e *extensions) extendIfValid(id uint64, signedExpiry int64, now time.Time) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	own, known := e.own[id]
	if !unexpired(signedExpiry, now) && !unexpired(own, now) && !unexpired(e.others[id], now) {
		return false
	}
	if next := now.Add(TokenLifetime).Unix(); next > signedExpiry && next != own &&
		(known || len(e.own) < maxExtendedTokens) {
		if e.own == nil {
			e.own = make(map[uint64]int64)
		}
		e.own[id], e.unsaved = next, true
	}
	return true
}

// takeUnsaved forgets the expired tokens. It returns this node's record if it has to be saved, and nil otherwise.
func (e *extensions) takeUnsaved(now time.Time) *clusterpb.TokenExtensions {
	e.mu.Lock()
	defer e.mu.Unlock()
	maps.DeleteFunc(e.own, func(_ uint64, expiry int64) bool { return !unexpired(expiry, now) })
	if !e.unsaved {
		return nil
	}
	e.unsaved = false
	return &clusterpb.TokenExtensions{Expiries: maps.Clone(e.own)}
}

// shareExtensions saves the extensions of this node, reads those of the others, and deletes expired records.
func (s *Store) shareExtensions(ctx context.Context) error {
	e := &s.cfg.Guard.extensions
	if record := e.takeUnsaved(s.cfg.Guard.now()); record != nil {
		var save sysrecords.Txn
		save.PutMessage(sysrecords.TokenExtensionsKey(s.cfg.Node), record)
		if _, err := save.Commit(ctx, s.cfg.Sys); err != nil {
			e.mu.Lock()
			defer e.mu.Unlock()
			e.unsaved = true
			return err
		}
	}
	cleanup, err := s.readExtensions(ctx)
	if cleanup != nil {
		_, err = cleanup.Commit(ctx, s.cfg.Sys)
	}
	return err
}

// readExtensions gives the guard the extensions in `sys`. If all extensions in some node's record have expired, it also
// returns a transaction that deletes that record.
func (s *Store) readExtensions(ctx context.Context) (cleanup *sysrecords.Txn, err error) {
	start, end := sysrecords.TokenExtensionsSpan()
	kvs, err := sysrecords.List(ctx, s.cfg.Sys, start, end)
	if err != nil {
		return nil, err
	}
	records, err := sysrecords.DecodeAll[clusterpb.TokenExtensions](kvs)
	if err != nil {
		return nil, err
	}
	now, all := s.cfg.Guard.now(), make(map[uint64]int64)
	var own map[uint64]int64
	for i, record := range records {
		maps.DeleteFunc(record.Expiries, func(_ uint64, expiry int64) bool { return !unexpired(expiry, now) })
		for id, expiry := range record.Expiries {
			all[id] = max(all[id], expiry)
		}
		if string(kvs[i].Key) == string(sysrecords.TokenExtensionsKey(s.cfg.Node)) {
			own = record.Expiries
		}
		if len(record.Expiries) == 0 {
			cleanup = &sysrecords.Txn{}
			cleanup.IfModRevision(kvs[i].Key, kvs[i].ModRevision)
			cleanup.Delete(kvs[i].Key)
		}
	}
	e := &s.cfg.Guard.extensions
	e.mu.Lock()
	defer e.mu.Unlock()
	e.others = all
	if e.own == nil {
		e.own = own // this node saved them before it restarted, and its next save must keep them
	}
	return cleanup, nil
}
