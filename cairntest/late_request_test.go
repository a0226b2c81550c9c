package cairntest_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/cairntest"
	"github.com/cairndb/cairn/client"
)

// delayer captures one write of a client and reports it lost, so that a test can deliver it later.
type delayer struct {
	onCapture atomic.Pointer[func()] // if set, the next write is captured
	skip      atomic.Int32           // writes that pass before the capture
	failure   error                  // the error that the captured write returns
	deliver   func(context.Context) error
}

// errGiveUp is a failure that the client does not retry. It stands for a RequestTimeout without a response, for which a
// test would have to wait.
var errGiveUp = status.Error(codes.FailedPrecondition, "injected")

func startWithDelayer(t *testing.T) (*client.Client, *delayer) {
	d := &delayer{failure: status.Error(codes.Unavailable, "connection lost")}
	c, err := client.New(client.Config{
		Endpoints:   cairntest.Start(t, 1).Endpoints(),
		DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(d.intercept)},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c, d
}

func (d *delayer) captureNext(then func()) { d.onCapture.Store(&then) }

func (d *delayer) intercept(
	ctx context.Context,
	method string,
	req, reply any,
	cc *grpc.ClientConn,
	invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	if method != pb.KV_Txn_FullMethodName && method != pb.KV_DeleteRange_FullMethodName {
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	if d.skip.Add(-1) >= 0 {
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	then := d.onCapture.Swap(nil)
	if then == nil {
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	late := proto.Clone(reply.(proto.Message))
	d.deliver = func(ctx context.Context) error { return invoke(ctx, method, req, late, cc) }
	// A read takes the place of the write, so that the client sees that its call has reached a node.
	if err := invoke(ctx, pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: []byte("k")},
		new(pb.RangeResponse), cc, opts...); err != nil {
		return err
	}
	(*then)()
	return d.failure
}

func TestLateUnlockKeepsNextLockOfSession(t *testing.T) {
	ctx := testContext(t)
	c, d := startWithDelayer(t)
	m := mustSession(t, ctx, c).Mutex("m")
	if _, err := m.Lock(ctx); err != nil {
		t.Fatal(err)
	}
	d.captureNext(func() {})
	if err := m.Unlock(ctx); err != nil {
		t.Fatal(err)
	}
	if _, err := m.Lock(ctx); err != nil {
		t.Fatal(err)
	}
	if err := d.deliver(ctx); err != nil {
		t.Fatal(err)
	}
	if _, held, err := mustSession(t, ctx, c).Mutex("m").TryLock(ctx); err != nil || held {
		t.Errorf("TryLock of a held lock: held %v, %v; want false", held, err)
	}
}

// The deletion of a failed call arrives after the session has locked again, with another Mutex.
func TestLateDeletionKeepsLockOfRetry(t *testing.T) {
	ctx := testContext(t)
	c, d := startWithDelayer(t)
	d.failure = errGiveUp
	s := mustSession(t, ctx, c)
	retry := func(t *testing.T, name string) {
		m := s.Mutex(name)
		if _, err := m.Lock(ctx); err != nil {
			t.Fatal(err)
		}
		if err := d.deliver(ctx); err != nil {
			t.Fatal(err)
		}
		if r, err := c.Txn(ctx, client.Txn{If: client.If(m.Held())}); err != nil || !r.Succeeded {
			t.Errorf("Held after the late deletion: got %+v, %v; want success", r, err)
		}
	}
	t.Run("Unlock", func(t *testing.T) {
		m := s.Mutex("unlock")
		if _, err := m.Lock(ctx); err != nil {
			t.Fatal(err)
		}
		d.captureNext(func() {})
		if err := m.Unlock(ctx); err == nil {
			t.Fatal("Unlock without a response: got no error")
		}
		retry(t, "unlock")
	})
	t.Run("TryLock", func(t *testing.T) {
		owner := mustSession(t, ctx, c).Mutex("try")
		if _, err := owner.Lock(ctx); err != nil {
			t.Fatal(err)
		}
		d.skip.Store(1) // the request that enters the queue
		d.captureNext(func() {})
		if _, _, err := s.Mutex("try").TryLock(ctx); err == nil {
			t.Fatal("TryLock without a response to its clean-up: got no error")
		}
		if err := owner.Unlock(ctx); err != nil {
			t.Fatal(err)
		}
		retry(t, "try")
	})
}

// An Unlock whose context has ended may not even start to delete the key.
func TestLockAfterCanceledUnlockGetsNewToken(t *testing.T) {
	ctx := testContext(t)
	c, _ := startWithDelayer(t)
	s := mustSession(t, ctx, c)
	canceled, cancel := context.WithCancel(ctx)
	cancel()
	for previous, i := int64(0), 0; i < 20; i++ {
		m := s.Mutex("m")
		token, err := m.Lock(ctx)
		if err != nil || token <= previous {
			t.Fatalf("got token %d, error %v; want a token above %d", token, err, previous)
		}
		previous, _ = token, m.Unlock(canceled)
	}
}

// The Mutex has the token of its previous Lock, and never learns the new one.
func TestFailedLockDeletesKeyWithUnknownToken(t *testing.T) {
	ctx := testContext(t)
	c, d := startWithDelayer(t)
	m := mustSession(t, ctx, c).Mutex("m")
	if _, err := m.Lock(ctx); err != nil {
		t.Fatal(err)
	}
	if err := m.Unlock(ctx); err != nil {
		t.Fatal(err)
	}
	short, cancel := context.WithCancel(ctx)
	defer cancel()
	d.captureNext(func() {
		if err := d.deliver(ctx); err != nil {
			t.Error(err)
		}
		cancel()
	})
	if _, err := m.Lock(short); err == nil {
		t.Fatal("Lock without a response: got no error")
	}
	if n, _, err := c.Count(ctx, client.Prefix("m/")); err != nil || n != 0 {
		t.Errorf("queue after a failed Lock: got %d keys, %v; want 0", n, err)
	}
}

// The request that enters the queue arrives after the session has left it. The next owner must not wait for the
// session.
func TestLateRequestDoesNotLeaveSessionQueued(t *testing.T) {
	const name = "m"
	for call, leave := range map[string]func(context.Context, *client.Session, *delayer) error{
		"failed Lock": func(ctx context.Context, s *client.Session, d *delayer) error {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			d.captureNext(cancel)
			_, err := s.Mutex(name).Lock(ctx)
			if _, ambiguous := errors.AsType[*client.Ambiguous](err); !ambiguous {
				return fmt.Errorf("got %v, want *Ambiguous", err)
			}
			return nil
		},
		"repeated Campaign": func(ctx context.Context, s *client.Session, d *delayer) error {
			d.captureNext(func() {})
			e := s.Election(name)
			if _, err := e.Campaign(ctx, nil); err != nil {
				return err
			}
			return e.Resign(ctx)
		},
	} {
		t.Run(call, func(t *testing.T) {
			ctx := testContext(t)
			c, d := startWithDelayer(t)
			if err := leave(ctx, mustSession(t, ctx, c), d); err != nil {
				t.Fatal(err)
			}
			for range 2 { // there may be several late requests
				if err := d.deliver(ctx); err != nil {
					t.Fatal(err)
				}
				next := mustSession(t, ctx, c).Mutex(name)
				if _, err := next.Lock(ctx); err != nil {
					t.Fatalf("Lock of another session: %v", err)
				}
				if err := next.Unlock(ctx); err != nil {
					t.Fatal(err)
				}
			}
		})
	}
}
