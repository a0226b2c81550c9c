package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/bench/load"
)

const (
	// bulkKeys is the number of keys that one call deletes, compacts or watches.
	bulkKeys = 1000
	// txnKeys is the number of keys in a large transaction. With values of 10 KB, it stays below etcd's size limit.
	txnKeys = 100
	// scratch is the prefix of all keys outside of the dataset.
	scratch = "scratch/"
	// leaseSeconds outlasts a run of the suite.
	leaseSeconds = 3600
)

var largeMessages = grpc.MaxCallRecvMsgSize(math.MaxInt32)

func writeCalls() []call {
	put := func(options ...clientv3.OpOption) step {
		return func(s *session) error {
			return errorOf(s.client().Put(s.ctx, s.randomKey(), s.randomValue(), options...))
		}
	}
	return []call{
		{name: "put", run: put()},
		{name: "put, previous value", run: put(clientv3.WithPrevKV())},
		{name: "put, keeping the value", run: func(s *session) error {
			return errorOf(s.client().Put(s.ctx, s.randomKey(), "", clientv3.WithIgnoreValue()))
		}},
		{name: "txn, compare and put", run: func(s *session) error {
			key := s.randomKey()
			return s.txn(clientv3.Compare(clientv3.ModRevision(key), ">", 0), clientv3.OpPut(key, s.randomValue()))
		}},
		{name: "txn, compare a span", run: func(s *session) error {
			return s.txn(clientv3.Compare(clientv3.ModRevision(dataStart), ">", 0).WithPrefix())
		}},
		{name: "txn, 100 puts", run: fill(txnKeys, false /* leased */), finish: deleteScratch(txnKeys)},
		{name: "delete", prepare: fill(1, false /* leased */), run: func(s *session) error {
			return errorOf(s.client().Delete(s.ctx, scratch+load.Key(0)))
		}},
		{name: "delete 1,000 keys", prepare: fill(bulkKeys, false /* leased */), run: deleteScratch(bulkKeys)},
		{
			name:    "delete 100 keys, previous values",
			prepare: fill(txnKeys, false /* leased */),
			run:     deleteScratch(txnKeys, clientv3.WithPrevKV()),
		},
		{name: "lease, put", prepare: grant, run: fill(1, true /* leased */), finish: revoke},
		{name: "lease, list 1,000 keys", prepare: grantWithKeys, run: listLeasedKeys, finish: revoke},
		{name: "lease, revoke 1,000 keys", prepare: grantWithKeys, run: revoke},
	}
}

func historyCalls() []call {
	compact := func(s *session) error { return errorOf(s.client().Compact(s.ctx, s.revision+bulkKeys)) }
	return []call{
		{name: "watch, 1,000 past events", prepare: update, run: watch(dataStart, bulkKeys, clientv3.WithPrefix())},
		{
			name:    "watch, with previous values",
			prepare: update,
			run:     watch(dataStart, bulkKeys, clientv3.WithPrefix(), clientv3.WithPrevKV()),
		},
		{name: "watch, one key in the past", prepare: update, run: watch(load.Key(0), 1)},
		{name: "compact", prepare: update, run: compact, finish: compactAndWait},
		{name: "hash", run: func(s *session) error {
			client := s.client()
			return errorOf(client.HashKV(s.ctx, client.Endpoints()[0], 0 /* rev */))
		}},
		{name: "snapshot", run: snapshot},
		{name: "defragment", prepare: update, run: func(s *session) error {
			client := s.client()
			return errorOf(client.Defragment(s.ctx, client.Endpoints()[0]))
		}},
	}
}

// txn runs a transaction whose comparison must succeed.
func (s *session) txn(condition clientv3.Cmp, ops ...clientv3.Op) error {
	resp, err := s.client().Txn(s.ctx).If(condition).Then(ops...).Commit()
	if err == nil && !resp.Succeeded {
		return errors.New("the comparison has failed")
	}
	return err
}

// fill writes scratch keys.
func fill(keys int, leased bool) step {
	return func(s *session) error {
		lease := clientv3.NoLease
		if leased {
			lease = s.lease
		}
		for first := 0; first < keys; first += txnKeys {
			var puts []clientv3.Op
			for n := first; n < min(keys, first+txnKeys); n++ {
				puts = append(puts, clientv3.OpPut(scratch+load.Key(n), s.randomValue(), clientv3.WithLease(lease)))
			}
			if _, err := s.client().Txn(s.ctx).Then(puts...).Commit(); err != nil {
				return err
			}
		}
		return nil
	}
}

func deleteScratch(keys int, options ...clientv3.OpOption) step {
	return func(s *session) error {
		resp, err := s.client().Delete(s.ctx, scratch, append(options, clientv3.WithPrefix())...)
		if err != nil {
			return err
		}
		return want("deleted keys", resp.Deleted, keys)
	}
}

func grant(s *session) error {
	resp, err := s.client().Grant(s.ctx, leaseSeconds)
	if err == nil {
		s.lease = resp.ID
	}
	return err
}

func grantWithKeys(s *session) error { return s.do(grant, fill(bulkKeys, true /* leased */)) }

func revoke(s *session) error { return errorOf(s.client().Revoke(s.ctx, s.lease)) }

func listLeasedKeys(s *session) error {
	resp, err := s.client().TimeToLive(s.ctx, s.lease, clientv3.WithAttachedKeys())
	if err != nil {
		return err
	}
	return want("keys", len(resp.Keys), bulkKeys)
}

// update puts bulkKeys keys that are spread over the dataset, one in each of the revisions after s.revision.
func update(s *session) error {
	const writers = 32
	resp, err := s.client().Get(s.ctx, scratch)
	if err != nil {
		return err
	}
	s.revision = resp.Header.Revision
	return load.ForEach(s.ctx, bulkKeys, writers, func(ctx context.Context, i int) error {
		return errorOf(s.Clients[i%len(s.Clients)].Put(ctx, load.Key(i*(s.data.Keys/bulkKeys)), s.randomValue()))
	})
}

// watch receives events, starting after s.revision.
func watch(key string, events int, options ...clientv3.OpOption) step {
	return func(s *session) error {
		ctx, cancel := context.WithCancel(s.ctx)
		defer cancel()
		received := 0
		for resp := range s.client().Watch(ctx, key, append(options, clientv3.WithRev(s.revision+1))...) {
			received += len(resp.Events)
			if resp.Err() != nil || received >= events {
				return cmp.Or(resp.Err(), want("events", received, events))
			}
		}
		return fmt.Errorf("the watch has ended after %d events", received)
	}
}

// compactAndWait keeps etcd's background work out of the next block. Cairn does not wait for a physical compaction, so
// timing that option would compare nothing.
func compactAndWait(s *session) error {
	if err := change(s); err != nil {
		return err
	}
	return errorOf(s.client().Compact(s.ctx, s.revision, clientv3.WithCompactPhysical()))
}

func snapshot(s *session) error {
	resp, err := s.client().SnapshotWithVersion(s.ctx)
	if err != nil {
		return err
	}
	defer resp.Snapshot.Close()
	size, err := io.Copy(io.Discard, resp.Snapshot)
	if least := s.data.Keys * s.data.ValueBytes; err == nil && size < int64(least) {
		return fmt.Errorf("got a snapshot of %d bytes, want at least %d", size, least)
	}
	return err
}
