package router_test

import (
	"context"
	"errors"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/router/routertest"
)

// startPut starts a put of the key a. The channel is closed when the attempt has an outcome.
func startPut(t *testing.T, n *routertest.Node, value string) (router.Attempt, <-chan struct{}) {
	t.Helper()
	woken := make(chan struct{})
	a := n.StartWrite(base.KeyspaceDefault, []byte("a"), routertest.Put("a", value), time.Minute, func() { close(woken) })
	if a == nil {
		t.Fatalf("%s has started no attempt", n.ID)
	}
	return a, woken
}

// On the leader and on another node, a write and a read that sees it succeed without Wait.
func TestAttemptsSucceedWithoutWaiting(t *testing.T) {
	c, _ := newSupported(t)
	for id := base.NodeID(1); id <= 2; id++ {
		n := c.Nodes[id]
		before := put(t, c, n, base.KeyspaceDefault, "a", "")
		write, woken := startPut(t, n, id.String())
		<-woken
		if resp, ok := write.Poll(); !ok || resp.(*pb.PutResponse).Header.Revision != before+1 {
			t.Errorf("put through %s: Poll() = %v, %t; want revision %d", id, resp, ok, before+1)
		}
		expectValue(t, c, n, "a", id.String())
	}
	woken := make(chan struct{})
	get := c.Nodes[1].StartRead(base.KeyspaceDefault, &pb.RangeRequest{Key: []byte("a")}, time.Minute, func() { close(woken) })
	<-woken
	if resp, ok := get.Poll(); !ok || string(resp.(*pb.RangeResponse).Kvs[0].Value) != "n2" {
		t.Errorf("get: Poll() = %v, %t; want n2", resp, ok)
	}
}

// An attempt at the wrong node fails, and Wait writes at the right one.
func TestRefusedAttemptIsRepeated(t *testing.T) {
	c := routertest.New(t, 3, nil)
	n := c.Nodes[2]
	n.Learn(routertest.RangeOn(base.RangeDefault, 1, 3))
	a, woken := startPut(t, n, "1")
	<-woken
	if resp, ok := a.Poll(); ok {
		t.Fatalf("Poll() = %v, want a failure", resp)
	}
	if resp, err := a.Wait(c.Context()); err != nil || resp.(*pb.PutResponse).Header.Revision != 2 {
		t.Errorf("Wait() = %v, %v; want revision 2", resp, err)
	}
}

// An attempt that was sent and not answered is ambiguous, and Wait does not repeat it.
func TestSentAttemptIsAmbiguous(t *testing.T) {
	for _, broken := range []bool{false, true} {
		c := routertest.New(t, 2, nil)
		expectValue(t, c, c.Nodes[2], "a", "")
		lost := loseRequests(c, propose)
		a, woken := startPut(t, c.Nodes[2], "1")
		<-lost
		ctx, cancel := context.WithCancel(c.Context())
		if broken {
			c.Disconnect(1)
			<-woken
		} else {
			cancel()
		}
		_, ok := a.Poll()
		_, err := a.Wait(ctx)
		if _, ambiguous := errors.AsType[*base.Ambiguous](err); ok || !ambiguous || c.Requests(propose) != 1 {
			t.Errorf("broken stream %t: got %t, %v after %d sends; want an Ambiguous after one", broken, ok, err, c.Requests(propose))
		}
		cancel()
	}
}
