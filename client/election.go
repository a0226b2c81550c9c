package client

import (
	"context"
	"errors"
	"iter"
)

// Election elects one leader among the sessions of all clients. It interoperates with the elections of etcd's
// concurrency package and with `etcdctl elect`. An Election must not be used by several goroutines at a time.
type Election struct{ contender }

// Election returns the election with the given name.
func (s *Session) Election(name string) *Election {
	return &Election{contender{session: s, prefix: name + "/"}}
}

// ErrNotLeader reports that the session is not the leader at present.
var ErrNotLeader = errors.New("session is not the leader")

// Campaign waits until the session is the leader. The value is visible to others, for example an address. The token is
// larger than that of any previous leader; Session explains how to use it. It fails like Mutex.Lock.
func (e *Election) Campaign(ctx context.Context, value []byte) (token int64, err error) {
	return e.acquire(ctx, value, true /* wait */, e.Proclaim)
}

// Proclaim changes the leader's value. It is safe to repeat.
func (e *Election) Proclaim(ctx context.Context, value []byte) error {
	return e.session.kv.client.retryAmbiguous(ctx, func(ctx context.Context) error {
		r, err := e.session.kv.Txn(ctx, Txn{
			If:   If(e.Held()),
			Then: Do(PutLeasedOp(e.key(), value, e.session.lease.ID)),
		})
		if err == nil && !r.Succeeded {
			err = e.session.wrapErr(ErrNotLeader)
		}
		return err
	})
}

// Resign ends the leadership or candidacy. It is safe to repeat, and fails like Mutex.Unlock.
func (e *Election) Resign(ctx context.Context) error { return e.leave(ctx) }

// Leader returns the key of the current leader. Its value is the one from Campaign or Proclaim, its CreateRevision is
// the token.
func (k KV) Leader(ctx context.Context, election string) (kv KeyValue, found bool, err error) {
	resp, err := k.get(ctx, (&contender{prefix: election + "/"}).ownerRequest())
	if err != nil || len(resp.Kvs) == 0 {
		return KeyValue{}, false, err
	}
	return keyValue(resp.Kvs[0]), true, nil
}

// Leaders iterates over the current leader and all later changes of the leader or its value. It may skip intermediate
// states, but never the latest. It ends like Watch.
func (k KV) Leaders(ctx context.Context, election string) iter.Seq2[KeyValue, error] {
	return func(yield func(KeyValue, error) bool) {
		var shown int64 // revision of the last key yielded
		for {
			compacted := false
			for u, err := range k.Watch(ctx, WatchOptions{Span: Prefix(election + "/")}) {
				compacted = errors.Is(err, ErrCompacted)
				if compacted {
					break
				}
				var (
					kv    KeyValue
					found bool
				)
				if err == nil && (len(u.Events) > 0 || shown == 0) {
					kv, found, err = k.Leader(ctx, election)
				}
				if err != nil {
					yield(KeyValue{}, err)
					return
				}
				// Compare with != rather than >. The key of a new leader may be older than the last write of its
				// predecessor.
				if found && kv.ModRevision != shown {
					shown = kv.ModRevision
					if !yield(kv, nil) {
						return
					}
				}
			}
			if !compacted {
				return
			}
			shown = 0 // yield the current leader again, since changes may have been missed
		}
	}
}
