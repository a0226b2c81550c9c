package server

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
)

// queueNode stores the keys of one lock queue, and evaluates the requests of a lockQueue.
type queueNode struct {
	*fakeNode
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
		if inRange(req, kv.Key) && (req.MaxCreateRevision == 0 || kv.CreateRevision <= req.MaxCreateRevision) {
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

func (n *queueNode) Write(_ context.Context, _ base.KeyspaceID, _ []byte, cmd *kvpb.Command) (proto.Message, error) {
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
		if c.Target == pb.Compare_CREATE && kv.GetCreateRevision() != c.GetCreateRevision() || c.Target == pb.Compare_VERSION && kv.GetVersion() != c.GetVersion() {
			resp.Succeeded, ops = false, txn.Failure
		}
	}
	for _, op := range ops {
		resp.Responses = append(resp.Responses, n.apply(op))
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

// lockCalls has calls of lease 7 for the queue l, which lease 3 owns at first. A call is stalled until the test ends its watch.
type lockCalls struct {
	*queueNode
	call func(value string) error
}

// forLockAndCampaign runs a test for each of the two calls.
func forLockAndCampaign(t *testing.T, test func(*testing.T, *lockCalls)) {
	for _, method := range []string{"Lock", "Campaign"} {
		t.Run(method, func(t *testing.T) {
			n := &queueNode{fakeNode: newFakeNode(), rev: 30, queue: []*mvccpb.KeyValue{{Key: []byte("l/3"), CreateRevision: 30, Version: 1}}}
			n.streams = make(chan *fakeStream, 10)
			n.notMember = func() error { return errors.New("no parts yet") }
			s, parts := newServer(t, n.fakeNode, Config{}), n.parts()
			parts.Router = n
			s.Provide(parts)
			conn := connect(t, s, listen(t))
			test(t, &lockCalls{n, func(value string) (err error) {
				if method == "Lock" {
					_, err = lockpb.NewLockClient(conn).Lock(t.Context(), &lockpb.LockRequest{Name: []byte("l"), Lease: 7})
				} else {
					_, err = electionpb.NewElectionClient(conn).Campaign(t.Context(), &electionpb.CampaignRequest{Name: []byte("l"), Lease: 7, Value: []byte(value)})
				}
				return err
			}})
		})
	}
}

// waiter starts a call, and returns when it waits. The call then continues with one of the two functions, which return its error.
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

// The first call deletes the key after the retry has read that it owns.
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
