package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/assert"
)

// Mutex is a distributed lock. It interoperates with the mutexes of etcd's concurrency package and with `etcdctl lock`.
// Waiting sessions get the lock in the order in which they queued. The lock belongs to the session: if two Mutexes of
// one session have the same name, both can hold it at once, and it is released when both have unlocked. A Mutex must
// not be used by several goroutines at a time.
type Mutex struct{ contender }

// Mutex returns the lock with the given name.
func (s *Session) Mutex(name string) *Mutex { return &Mutex{contender{session: s, prefix: name + "/"}} }

// Lock waits for the lock. It returns a fencing token, which is larger than that of any previous owner; Session
// explains how to use it.
//
// If Lock fails, the session leaves the queue. If a request of Lock gets no response, the request may still take effect
// later and put the session into the queue. The session then notices that, and leaves the queue again.
func (m *Mutex) Lock(ctx context.Context) (token int64, err error) {
	return m.acquire(ctx, nil /* value */, true /* wait */, nil /* update */)
}

// TryLock acquires the lock unless another session holds it or waits for it. It fails like Lock.
func (m *Mutex) TryLock(ctx context.Context) (token int64, held bool, err error) {
	token, err = m.acquire(ctx, nil /* value */, false /* wait */, nil /* update */)
	if errors.Is(err, errHeld) {
		return 0, false, nil
	}
	return token, err == nil, err
}

// Unlock releases the lock that this Mutex holds. It is safe to repeat. After an error, the session releases the lock
// in the background. A late request of Unlock never releases a lock that the session has acquired since.
func (m *Mutex) Unlock(ctx context.Context) error { return m.leave(ctx) }

var errHeld = errors.New("lock held by another session")

// contender queues a session for a lock or for leadership. The queue consists of the keys under a prefix, one for each
// session and attached to its lease. The session whose key has the lowest create revision is the owner, and that
// revision is its token.
type contender struct {
	session *Session
	prefix  string
	token   int64 // create revision of the session's key; 0 until it is known

	// sweeper marks a contender that never enters the queue. It only deletes the session's key if no other contender
	// claims it. See startSweeper.
	sweeper bool
}

func (c *contender) key() string { return fmt.Sprintf("%s%x", c.prefix, c.session.lease.ID) }

// Held returns a comparison that succeeds while the session's key still has the create revision that is its token. A
// transaction guarded by it writes nothing once the session has lost the lock.
func (c *contender) Held() *pb.Compare {
	token := c.token
	if token == 0 {
		token = -1 // 0 would match a missing key
	}
	return &pb.Compare{
		Key:         []byte(c.key()),
		Target:      pb.Compare_CREATE,
		Result:      pb.Compare_EQUAL,
		TargetUnion: &pb.Compare_CreateRevision{CreateRevision: token},
	}
}

// acquire enters the queue and, if wait is set, waits until the session is the owner. If it fails, it leaves the queue,
// unless this contender was the owner before. If the session was queued already with another value, acquire calls
// update, unless that is nil.
func (c *contender) acquire(
	ctx context.Context, value []byte, wait bool, update func(context.Context, []byte) error,
) (int64, error) {
	assert.Debug(!c.sweeper, "a sweeper enters the queue")
	sessionCtx, done := c.session.withSession(ctx)
	defer done()
	qk, wasOwner := c.session.claim(c)
	first, err := c.enter(sessionCtx, qk, value)
	if err == nil && !first {
		if wait {
			err = c.wait(sessionCtx)
		} else {
			err = errHeld
		}
	}
	var stored []byte
	if err == nil {
		stored, err = c.confirm(sessionCtx)
	}
	if err == nil && update != nil && !bytes.Equal(stored, value) {
		err = update(sessionCtx, value)
	}
	if err == nil {
		return c.token, nil
	}
	if wasOwner {
		return 0, c.session.wrapErr(err)
	}
	// Leave the queue even if ctx has ended. Otherwise the session would later become the owner without knowing it, and
	// block all other sessions.
	cleanupCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.session.kv.client.cfg.RequestTimeout)
	defer cancel()
	if leaveErr := c.leave(cleanupCtx); leaveErr != nil && !errors.Is(err, errHeld) {
		err = errors.Join(err, leaveErr)
	} else if leaveErr != nil {
		err = leaveErr
	}
	return 0, c.session.wrapErr(err)
}

// enter creates the session's key unless it exists, and reports whether it is the oldest of the queue. It is safe to
// repeat.
func (c *contender) enter(ctx context.Context, qk *queueKey, value []byte) (first bool, err error) {
	key := c.key()
	oldest := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: c.ownerRequest()}}
	if err := qk.lock(ctx); err != nil {
		return false, err
	}
	defer qk.unlock()
	if qk.deleting.Load() {
		if err := c.remove(ctx, qk); err != nil {
			return false, err
		}
	}
	assert.Debug(!qk.deleting.Load(), "a session uses a key whose deletion may still take effect")
	var r *TxnResult
	err = c.session.kv.client.retryAmbiguous(ctx, func(ctx context.Context) (err error) {
		r, err = c.session.kv.Txn(ctx, Txn{
			If:   If(Absent(key)),
			Then: Do(PutLeasedOp(key, value, c.session.lease.ID), oldest),
			Else: Do(GetOp(key), oldest),
		})
		if _, ambiguous := errors.AsType[*Ambiguous](err); ambiguous {
			c.session.startSweeper(c.prefix)
		}
		return err
	})
	if err != nil {
		return false, err
	}
	c.token = r.Revision
	if !r.Succeeded {
		c.token = r.Responses[0].GetResponseRange().Kvs[0].CreateRevision
	}
	owners := r.Responses[1].GetResponseRange().Kvs
	return len(owners) == 0 || owners[0].CreateRevision == c.token, nil
}

// ownerRequest returns a request for the oldest key in the queue, which is the owner's.
func (c *contender) ownerRequest() *pb.RangeRequest {
	key, end := Prefix(c.prefix).wire()
	return &pb.RangeRequest{
		Key:        key,
		RangeEnd:   end,
		SortTarget: pb.RangeRequest_CREATE,
		SortOrder:  pb.RangeRequest_ASCEND,
		Limit:      1,
	}
}

// wait returns when no key in the queue is older than the session's. It watches only the next older key, so that one
// release wakes one session.
func (c *contender) wait(ctx context.Context) error {
	kv := c.session.kv
	for {
		key, end := Prefix(c.prefix).wire()
		resp, err := kv.get(ctx, &pb.RangeRequest{
			Key:               key,
			RangeEnd:          end,
			MaxCreateRevision: c.token - 1,
			SortTarget:        pb.RangeRequest_CREATE,
			SortOrder:         pb.RangeRequest_DESCEND,
			Limit:             1,
			KeysOnly:          true,
		})
		if err != nil || len(resp.Kvs) == 0 {
			return err
		}
		if err := kv.awaitDelete(ctx, string(resp.Kvs[0].Key), resp.Header.GetRevision()); err != nil {
			return err
		}
	}
}

// awaitDelete waits until a key that existed at revision is deleted. It also returns nil if the history since then was
// compacted: the caller must read the key again.
func (k KV) awaitDelete(ctx context.Context, key string, revision int64) error {
	for u, err := range k.Watch(ctx, WatchOptions{Span: Key(key), From: revision + 1, NoPut: true}) {
		if errors.Is(err, ErrCompacted) || err == nil && len(u.Events) > 0 {
			return nil
		}
		if err != nil {
			return err
		}
	}
	return ctx.Err()
}

// confirm checks that the session's key still exists: the lease may have expired while the session waited. It returns
// the key's value.
func (c *contender) confirm(ctx context.Context) ([]byte, error) {
	kv, found, err := c.session.kv.Get(ctx, c.key())
	switch {
	case err != nil:
		return nil, err
	case !found || kv.CreateRevision != c.token:
		return nil, ErrSessionLost
	}
	return kv.Value, c.session.Err()
}

// leave gives up the contender's claim, and deletes the session's key if no other contender of the session claims it.
func (c *contender) leave(ctx context.Context) (err error) {
	qk, _ := c.session.claim(c)
	defer func() {
		if err != nil && !c.sweeper {
			c.session.startSweeper(c.prefix)
		}
	}()
	if err := qk.lock(ctx); err != nil {
		c.session.release(c, true /* gaveUp */)
		return err
	}
	defer qk.unlock()
	// Release the claim before unlocking, so that the next contender does not count it.
	defer c.session.release(c, false /* gaveUp */)
	if c.session.neededByOthers(qk, c) {
		return nil
	}
	return c.remove(ctx, qk)
}

// remove deletes the session's key, and records whether that failed. The caller has locked qk.
func (c *contender) remove(ctx context.Context, qk *queueKey) error {
	assert.Debug(len(qk.busy) == 1, "a session's key is deleted while another contender may create it")
	err := c.session.kv.client.retryAmbiguous(ctx, c.deleteKey)
	qk.deleting.Store(err != nil)
	return err
}

// deleteKey deletes the session's key. Each request names a create revision, so that it cannot delete the key of a
// later acquire if it arrives late.
func (c *contender) deleteKey(ctx context.Context) error {
	key, created := c.key(), c.Held()
	for {
		r, err := c.session.kv.Txn(ctx, Txn{If: If(created), Then: Do(DeleteOp(key)), Else: Do(GetOp(key))})
		if err != nil || r.Succeeded {
			return err
		}
		kvs := r.Responses[0].GetResponseRange().GetKvs()
		if len(kvs) == 0 {
			return nil
		}
		// The token is unknown or stale, because enter failed or another contender created the key.
		created.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: kvs[0].CreateRevision}
	}
}
