package etcdapi

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
)

// queueNode stores the keys of one lock queue, and evaluates the requests of a lockQueue.
type queueNode struct {
	*fakeNode
	mu          sync.Mutex
	rev         int64
	queue       []*mvccpb.KeyValue     // oldest first
	beforeWrite atomic.Pointer[func()] // runs once, before the next write
}

func (n *queueNode) Range(_ context.Context, _ base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.read(req), nil
}

func (n *queueNode) read(req *pb.RangeRequest) *pb.RangeResponse {
	resp := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: n.rev}}
	for _, kv := range n.queue {
		key := string(kv.Key)
		inRange := key == string(req.Key) || key > string(req.Key) && key < string(req.RangeEnd)
		if inRange && (req.MaxCreateRevision == 0 || kv.CreateRevision <= req.MaxCreateRevision) {
			resp.Kvs = append(resp.Kvs, proto.CloneOf(kv))
		}
	}
	return resp
}

func (n *queueNode) find(key []byte) *mvccpb.KeyValue {
	if i := slices.IndexFunc(n.queue, func(kv *mvccpb.KeyValue) bool { return string(kv.Key) == string(key) }); i >= 0 {
		return n.queue[i]
	}
	return nil
}

func (n *queueNode) Write(ctx context.Context, _ base.KeyspaceID, _ []byte, cmd *kvpb.Command) (proto.Message, error) {
	if f := n.beforeWrite.Swap(nil); f != nil {
		(*f)()
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	txn := &pb.TxnRequest{}
	if err := proto.Unmarshal(cmd.GetTxn(), txn); err != nil {
		return nil, err
	}
	resp, ops := &pb.TxnResponse{Succeeded: true}, txn.Success
	for _, c := range txn.Compare {
		kv := n.find(c.Key)
		if c.Target == pb.Compare_CREATE && kv.GetCreateRevision() != c.GetCreateRevision() ||
			c.Target == pb.Compare_VERSION && kv.GetVersion() != c.GetVersion() {
			resp.Succeeded, ops = false, txn.Failure
		}
	}
	for _, op := range ops {
		resp.Responses = append(resp.Responses, n.apply(op))
	}
	if ctx.Err() != nil { // like the router, which does not wait for a write that it has sent
		return nil, &base.Ambiguous{Cause: ctx.Err()}
	}
	resp.Header = &pb.ResponseHeader{Revision: n.rev}
	return resp, nil
}

func (n *queueNode) apply(op *pb.RequestOp) *pb.ResponseOp {
	if r := op.GetRequestRange(); r != nil {
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: n.read(r)}}
	}
	n.rev++
	if put := op.GetRequestPut(); put != nil {
		if n.find(put.Key) == nil {
			n.queue = append(n.queue, &mvccpb.KeyValue{Key: put.Key, CreateRevision: n.rev})
		}
		kv := n.find(put.Key)
		kv.Value, kv.Version = put.Value, kv.Version+1
	} else {
		deleted := n.find(op.GetRequestDeleteRange().Key)
		n.queue = slices.DeleteFunc(n.queue, func(kv *mvccpb.KeyValue) bool { return kv == deleted })
	}
	return &pb.ResponseOp{}
}

// lockCalls makes calls with lease 7 on the queue "l", which lease 3 owns at first. A call is stalled until the test
// ends its watch.
type lockCalls struct {
	*queueNode
	call    func(value string) error
	acquire func(ctx context.Context, value string) error
	release func(ctx context.Context, rev int64) error // Unlock or Resign
}

// forLockAndCampaign runs a test for each of the two calls.
func forLockAndCampaign(t *testing.T, test func(*testing.T, *lockCalls)) {
	name, key := []byte("l"), []byte("l/7")
	for _, method := range []string{"Lock", "Campaign"} {
		t.Run(method, func(t *testing.T) {
			n := &queueNode{
				fakeNode: newFakeNode(),
				rev:      30,
				queue:    []*mvccpb.KeyValue{{Key: []byte("l/3"), CreateRevision: 30, Version: 1}},
			}
			api := n.api(n)
			// The calls are direct, so that a cancellation has reached the service when it returns.
			queues := queueService{api: api, kv: kvService{api: api}}
			locks, elections := &lockService{queueService: queues}, &electionService{queueService: queues}
			admit := func(ctx context.Context) context.Context {
				return service.WithPass(ctx, &authz.Pass{Keyspace: base.KeyspaceDefault})
			}
			c := &lockCalls{queueNode: n}
			c.call = func(value string) error { return c.acquire(t.Context(), value) }
			c.acquire = func(ctx context.Context, value string) (err error) {
				ctx = admit(ctx)
				if method == "Lock" {
					_, err = locks.Lock(ctx, &lockpb.LockRequest{Name: name, Lease: 7})
				} else {
					req := &electionpb.CampaignRequest{Name: name, Lease: 7, Value: []byte(value)}
					_, err = elections.Campaign(ctx, req)
				}
				return err
			}
			c.release = func(ctx context.Context, rev int64) (err error) {
				ctx = admit(ctx)
				if method == "Lock" {
					_, err = locks.Unlock(ctx, &lockpb.UnlockRequest{Key: key, Rev: rev})
				} else {
					leader := &electionpb.LeaderKey{Name: name, Key: key, Rev: rev, Lease: 7}
					_, err = elections.Resign(ctx, &electionpb.ResignRequest{Leader: leader})
				}
				return err
			}
			test(t, c)
		})
	}
}

// waiter starts a call, and returns when it waits. The call then continues with one of the two functions, which return
// its error.
func (c *lockCalls) waiter(value string) (wake, fail func() error) {
	done := make(chan error, 1)
	go func() { done <- c.call(value) }()
	watch := <-c.streams
	<-watch.requests
	wake = func() error { watch.Outs([]watchhub.Out{{Kind: watchhub.Events}}); return <-done }
	fail = func() error { watch.End(base.ErrStopped); return <-done }
	return wake, fail
}

func (c *lockCalls) releaseOwner() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.apply(opDelete([]byte("l/3")))
}

// key returns the key of lease 7, or nil.
func (c *lockCalls) key() *mvccpb.KeyValue {
	c.mu.Lock()
	defer c.mu.Unlock()
	return proto.CloneOf(c.find([]byte("l/7")))
}

func TestLateFailureKeepsLockOfRetry(t *testing.T) {
	for name, retry := range map[string]func(*lockCalls) error{
		"free lock": func(c *lockCalls) error { c.releaseOwner(); return c.call("a") },
		"waits":     func(c *lockCalls) error { wake, _ := c.waiter("a"); c.releaseOwner(); return wake() },
		"new value": func(c *lockCalls) error { wake, _ := c.waiter("b"); c.releaseOwner(); return wake() },
	} {
		t.Run(name, func(t *testing.T) {
			forLockAndCampaign(t, func(t *testing.T, c *lockCalls) {
				_, fail := c.waiter("a")
				if err := retry(c); err != nil {
					t.Fatal(err)
				}
				if fail() == nil {
					t.Fatal("first call: got no error")
				}
				if got := c.key(); got.GetCreateRevision() != 31 {
					t.Errorf("key of the owner: got %v, want one created at 31", got)
				}
			})
		})
	}
}

// The first call deletes the key after the retry has read that it is the owner.
func TestRetryFailsIfItsKeyIsDeletedFirst(t *testing.T) {
	forLockAndCampaign(t, func(t *testing.T, c *lockCalls) {
		_, fail := c.waiter("a")
		wake, _ := c.waiter("a")
		c.releaseOwner()
		cleanUp := func() { _ = fail() }
		c.beforeWrite.Store(&cleanUp)
		if err := wake(); err == nil || !strings.Contains(err.Error(), errSessionExpired.Error()) {
			t.Errorf("retry: got %v, want %v", err, errSessionExpired)
		}
	})
}

func TestFailedCallAndFailedRetryLeaveNoKey(t *testing.T) {
	forLockAndCampaign(t, func(t *testing.T, c *lockCalls) {
		_, failFirst := c.waiter("a")
		_, failRetry := c.waiter("b")
		if failRetry() == nil || c.key() == nil {
			t.Fatalf("after the retry: got key %v, want an error and the key of the first call", c.key())
		}
		if failFirst() == nil || c.key() != nil {
			t.Errorf("after both calls: got key %v, want an error and no key", c.key())
		}
	})
}

// A late duplicate of a call must not undo what the leader has proclaimed since.
func TestRetryKeepsNewerValue(t *testing.T) {
	forLockAndCampaign(t, func(t *testing.T, c *lockCalls) {
		wakeFirst, _ := c.waiter("a")
		wakeRetry, _ := c.waiter("a")
		c.releaseOwner()
		if err := wakeFirst(); err != nil {
			t.Fatal(err)
		}
		c.mu.Lock()
		c.apply(opPut(&pb.PutRequest{Key: []byte("l/7"), Value: []byte("newer")}))
		c.mu.Unlock()
		if err := wakeRetry(); err != nil || string(c.key().GetValue()) != "newer" {
			t.Errorf("retry: got %v and key %v, want the value newer", err, c.key())
		}
	})
}

// own makes lease 7 the owner, and returns its token.
func (c *lockCalls) own(t *testing.T) int64 {
	t.Helper()
	if err := c.call("a"); err != nil {
		t.Fatal(err)
	}
	return c.key().GetCreateRevision()
}

func (c *lockCalls) beforeNextWrite(f func()) { c.beforeWrite.Store(&f) }

// The client gives up while the write that queues its lease is on its way.
func TestCanceledCallLeavesNoKey(t *testing.T) {
	forLockAndCampaign(t, func(t *testing.T, c *lockCalls) {
		for _, lock := range []string{"held", "free"} {
			ctx, cancel := context.WithCancel(t.Context())
			c.beforeNextWrite(cancel)
			if err := c.acquire(ctx, "a"); err == nil || c.key() != nil {
				t.Fatalf("%s lock: got %v and key %v, want an error and no key", lock, err, c.key())
			}
			c.releaseOwner()
		}
	})
}

// The client gives up while the deletion is on its way, and locks again, with or without repeating the release first.
func TestLateDeletionKeepsNextLock(t *testing.T) {
	forLockAndCampaign(t, func(t *testing.T, c *lockCalls) {
		c.releaseOwner()
		for _, repeats := range []bool{false, false, true} { // the second round starts with a key that was rewritten
			rev := c.own(t)
			ctx, cancel := context.WithCancel(t.Context())
			c.beforeNextWrite(func() {
				cancel()
				if repeats {
					_ = c.release(t.Context(), rev)
				}
				c.own(t)
			})
			_ = c.release(ctx, rev)
			if c.key() == nil {
				t.Fatalf("release repeated: %t: the late deletion has released the next lock", repeats)
			}
		}
	})
}

func TestLateReleaseWithTokenKeepsNextLock(t *testing.T) {
	forLockAndCampaign(t, func(t *testing.T, c *lockCalls) {
		c.releaseOwner()
		first := c.own(t)
		if err := c.release(t.Context(), first); err != nil || c.key() != nil {
			t.Fatalf("release: got %v and key %v, want no key", err, c.key())
		}
		c.own(t)
		if err := c.release(t.Context(), first); err != nil || c.key() == nil {
			t.Errorf("late release: got %v and key %v, want the key of the next lock", err, c.key())
		}
	})
}

func TestReleaseSucceedsBesideProclaim(t *testing.T) {
	forLockAndCampaign(t, func(t *testing.T, c *lockCalls) {
		c.releaseOwner()
		rev := c.own(t)
		c.beforeNextWrite(func() { c.apply(opPut(&pb.PutRequest{Key: []byte("l/7"), Value: []byte("newer")})) })
		if err := c.release(t.Context(), rev); err != nil || c.key() != nil {
			t.Errorf("release: got %v and key %v, want no key", err, c.key())
		}
	})
}

// A late deletion removes the key between the two writes of a call that finds the lease as the owner.
func TestRetryOfOwnerQueuesAgainIfItsKeyIsDeleted(t *testing.T) {
	forLockAndCampaign(t, func(t *testing.T, c *lockCalls) {
		c.releaseOwner()
		first := c.own(t)
		c.beforeNextWrite(func() { c.beforeNextWrite(func() { c.apply(opDelete([]byte("l/7"))) }) })
		if next := c.own(t); next <= first {
			t.Errorf("got token %d, want one above %d", next, first)
		}
	})
}
