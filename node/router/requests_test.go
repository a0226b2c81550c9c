package router_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/transport"
)

// has reports whether a message carries requests of a kind.
func has(m routertest.Message, kind kvpb.RequestKind) bool {
	return slices.ContainsFunc(m.Requests, func(q *kvpb.Request) bool { return q.Kind == kind })
}

// loseRequests makes the network lose requests of a kind. The channel signals the first one.
func loseRequests(c *routertest.Cluster, kind kvpb.RequestKind) (lost <-chan struct{}) {
	signal := make(chan struct{}, 1)
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if !has(m, kind) {
			return routertest.Deliver
		}
		select {
		case signal <- struct{}{}:
		default:
		}
		return routertest.Lose
	})
	return signal
}

// gate holds messages back until it is opened, at the latest when the test ends.
type gate struct {
	opened chan struct{}
	open   func()
}

func newGate(t *testing.T) gate {
	g := gate{opened: make(chan struct{})}
	g.open = sync.OnceFunc(func() { close(g.opened) })
	t.Cleanup(g.open)
	return g
}

// newSupported returns a cluster and its node 2. Node 2 shares a range with node 1, so it gets support from node 1, and
// does not consider it silent when a test holds requests back.
func newSupported(t *testing.T) (*routertest.Cluster, *routertest.Node) {
	c, _ := newReplicated(t)
	n := c.Nodes[2]
	c.Until("n1 supports n2", func() bool {
		answers, _ := n.Store.Answers(1)
		return answers
	})
	expectValue(t, c, n, "a", "") // it knows the range
	return c, n
}

// A write that was sent and not answered is ambiguous, whatever ends the wait. It is never sent again.
func TestSentWriteIsAmbiguous(t *testing.T) {
	for name, end := range map[string]func(*routertest.Cluster, context.CancelFunc){
		"stream breaks":  func(c *routertest.Cluster, _ context.CancelFunc) { c.Disconnect(1) },
		"cancelled":      func(_ *routertest.Cluster, cancel context.CancelFunc) { cancel() },
		"router stopped": func(c *routertest.Cluster, _ context.CancelFunc) { c.Nodes[2].Stop() },
	} {
		t.Run(name, func(t *testing.T) {
			c := routertest.New(t, 2, nil)
			n := c.Nodes[2]
			expectValue(t, c, n, "a", "")
			lost := loseRequests(c, propose)
			ctx, cancel := context.WithCancel(c.Context())
			defer cancel()
			result := make(chan error)
			go func() {
				_, err := n.Put(ctx, base.KeyspaceDefault, "a", "1")
				result <- err
			}()
			<-lost
			end(c, cancel)
			var ambiguous *base.Ambiguous
			if err := <-result; !errors.As(err, &ambiguous) {
				t.Errorf("Put() = %v, want an Ambiguous", err)
			}
			if got := c.Requests(propose); got != 1 {
				t.Errorf("the write was sent %d times, want once", got)
			}
			c.Intercept(nil)
			c.Until("no request is pending", func() bool { requests, _ := n.Pending(1); return requests == 0 })
		})
	}
}

// A node that starts or stops refuses new streams. The sender learns that only after it has opened one.
func TestRefusedStreamLeavesNoWriteAmbiguous(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Intercept(func(routertest.Message) routertest.Fate { return routertest.Break })
	err := c.Nodes[2].Call(c.Context(), 1, base.RangeDefault, propose,
		routertest.Encode(routertest.Put("a", "1")), &pb.PutResponse{})
	if _, ok := errors.AsType[*base.NotLeader](err); !ok {
		t.Errorf("Call() = %v, want a NotLeader", err)
	}
}

// A response that cannot be decoded leaves a write ambiguous.
func TestUndecodableResponseIsAmbiguous(t *testing.T) {
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	expectValue(t, c, n, "a", "")
	c.Intercept(func(m routertest.Message) routertest.Fate {
		for _, r := range m.Responses.GetResponses() {
			r.Body = []byte{0xff}
		}
		return routertest.Deliver
	})
	var ambiguous *base.Ambiguous
	if _, err := n.Put(c.Context(), base.KeyspaceDefault, "a", "1"); !errors.As(err, &ambiguous) {
		t.Errorf("Put() = %v, want an Ambiguous", err)
	}
}

func TestReadIsRepeatedWhenStreamBreaks(t *testing.T) {
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	put(t, c, n, base.KeyspaceDefault, "a", "1")
	n.Learn(routertest.RangeOn(base.RangeDefault, 9, 1, 3, 4)) // a single replica would also be looked up in the index
	before := c.Requests(read)
	lost := loseRequests(c, read)
	go func() {
		<-lost
		c.Intercept(nil)
	}()
	expectValue(t, c, n, "a", "1")
	if got := c.Requests(read) - before; got != 2 {
		t.Errorf("the read was sent %d times, want twice", got)
	}
}

// Requests that are made while a batch is being sent form the next batch, in order.
func TestRequestsAreBatched(t *testing.T) {
	const reads = 1000
	c, n := newSupported(t)
	sending, release := make(chan struct{}), newGate(t)
	var batches [][]uint64
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if !has(m, read) {
			return routertest.Deliver
		}
		var ids []uint64
		for _, q := range m.Requests {
			if q.Kind == read {
				ids = append(ids, q.Id)
			}
		}
		batches = append(batches, ids)
		if len(batches) == 1 {
			close(sending)
			<-release.opened
		}
		return routertest.Deliver
	})
	var wg sync.WaitGroup
	wg.Go(func() { expectValue(t, c, n, "a", "") })
	<-sending
	for range reads - 1 {
		wg.Go(func() { expectValue(t, c, n, "a", "") })
	}
	c.Until("all reads are queued", func() bool { requests, _ := n.Pending(1); return requests >= reads })
	release.open()
	wg.Wait()
	if len(batches) != 2 || len(batches[1]) != reads-1 || !slices.IsSorted(batches[1]) {
		t.Errorf("sent %d batches, want 2: one read, and all others in order", len(batches))
	}
}

// The queue of a node that accepts nothing is limited, and so is the size of a frame. Requests that are withdrawn from
// the queue make room.
func TestQueueIsLimited(t *testing.T) {
	const body = 1 << 20
	c, n := newSupported(t)
	sending, release := make(chan struct{}), newGate(t)
	var once sync.Once
	largest := 0
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.Requests == nil {
			return routertest.Deliver
		}
		once.Do(func() {
			close(sending)
			<-release.opened
		})
		largest = max(largest, proto.Size(&kvpb.RequestFrame{Requests: m.Requests}))
		return routertest.Deliver
	})
	ctx, cancel := context.WithCancel(c.Context())
	defer cancel()
	var wg sync.WaitGroup
	write := func(ctx context.Context) {
		wg.Go(func() { // its command is refused, or it is never sent
			_ = n.Call(ctx, 1, base.RangeDefault, propose, make([]byte, body), &pb.PutResponse{})
		})
	}
	wg.Go(func() { expectValue(t, c, n, "a", "") })
	<-sending
	fill := func(ctx context.Context) {
		t.Helper()
		for queued := 0; queued <= transport.FrameQueueBytes; queued += body {
			write(ctx)
		}
		c.Until("the queue is full", func() bool { _, bytes := n.Pending(1); return bytes > transport.FrameQueueBytes })
		var throttled *base.Throttled
		if err := n.Call(ctx, 1, base.RangeDefault, propose, nil, &pb.PutResponse{}); !errors.As(err, &throttled) {
			t.Errorf("a write to a full queue ended with %v, want a Throttled", err)
		}
	}
	fill(ctx)
	cancel()
	c.Until("the queue is empty", func() bool { _, bytes := n.Pending(1); return bytes == 0 })
	fill(c.Context())
	release.open()
	wg.Wait()
	if largest > base.MaxFrameBytes || largest < body {
		t.Errorf("the largest frame had %d bytes, want between %d and %d", largest, body, base.MaxFrameBytes)
	}
}

// A request that no frame can carry is refused. It does not break the stream of the others.
func TestTooLargeRequestIsRefused(t *testing.T) {
	c := routertest.New(t, 2, nil)
	err := c.Nodes[2].Call(c.Context(), 1, base.RangeDefault, propose,
		make([]byte, base.MaxFrameBytes+1), &pb.PutResponse{})
	if status.Code(err) != codes.InvalidArgument {
		t.Errorf("Call() = %v, want InvalidArgument", err)
	}
}

// A request gives up on a node that stops answering long before its deadline, although the connections stay open. Later
// writes are not even sent to that node.
func TestSilentNodeIsLeft(t *testing.T) {
	for name, request := range map[string]func(context.Context, *routertest.Node) error{
		"read": func(ctx context.Context, n *routertest.Node) error {
			_, err := n.Range(ctx, base.KeyspaceDefault, all)
			return err
		},
		"descriptor": func(ctx context.Context, n *routertest.Node) error {
			_, err := n.Descriptor(ctx, base.KeyspaceDefault, nil)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := routertest.New(t, 3, nil)
			n := c.Nodes[3]
			n.Learn(routertest.RangeOn(base.RangeDefault, 6, 2, 1))
			var asked atomic.Bool
			c.Intercept(func(m routertest.Message) routertest.Fate {
				if m.To != 2 {
					return routertest.Deliver
				}
				asked.Store(true)
				return routertest.Lose
			})
			ctx, cancel := context.WithTimeout(c.Context(), base.RequestTimeout/2)
			defer cancel()
			must(t, request(ctx, n))
			if !asked.Load() {
				t.Error("the silent node was not asked")
			}
			put(t, c, n, base.KeyspaceDefault, "a", "1")
			if got := c.Requests(propose); got != 1 {
				t.Errorf("the write was sent %d times, want once", got)
			}
		})
	}
}

// The error names the range, because the router records by range how long it has reached no leader.
func TestSilentNodeErrorNamesRange(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Intercept(func(routertest.Message) routertest.Fate { return routertest.Lose })
	err := c.Nodes[2].Call(c.Context(), 1, base.RangeDefault,
		kvpb.RequestKind_REQUEST_KIND_DESCRIPTOR, nil, &metapb.RangeDescriptor{})
	var notLeader *base.NotLeader
	if !errors.As(err, &notLeader) || notLeader.Range != base.RangeDefault {
		t.Errorf("Call() = %v, want a NotLeader for %s", err, base.RangeDefault)
	}
}

// A write that waits behind others for a silent node was not sent, so it goes to another node.
func TestUnsentWriteLeavesSilentNode(t *testing.T) {
	t.Parallel()
	c := routertest.New(t, 3, nil)
	n := c.Nodes[3]
	n.Learn(routertest.RangeOn(base.RangeDefault, 6, 2, 1))
	sending, release := make(chan struct{}), newGate(t)
	var once sync.Once
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.To == 2 {
			once.Do(func() { close(sending) })
			<-release.opened // as if the node read nothing from the connection
		}
		return routertest.Deliver
	})
	var wg sync.WaitGroup
	wg.Go(func() { _, _ = n.Descriptor(c.Context(), base.KeyspaceDefault, nil) })
	<-sending
	ctx, cancel := context.WithTimeout(c.Context(), base.RequestTimeout/2)
	defer cancel()
	_, err := n.Put(ctx, base.KeyspaceDefault, "a", "1")
	must(t, err)
	release.open()
	wg.Wait()
	c.Until("the queue of the silent node is sent", func() bool { requests, _ := n.Pending(2); return requests == 0 })
	if got := c.Requests(propose); got != 1 {
		t.Errorf("the write was sent %d times, want once", got)
	}
	expectValue(t, c, n, "a", "1")
}

// On a slow link, a large response delays the answers to pings, which follow it. The read waits for it instead of
// starting again.
func TestLargeResponseOverSlowLink(t *testing.T) {
	t.Parallel()
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	expectValue(t, c, n, "a", "")
	before := c.Requests(read)
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.Responses != nil {
			<-time.NewTimer(2 * router.PingTimeout).C
		}
		return routertest.Deliver
	})
	ctx, cancel := context.WithTimeout(c.Context(), base.RequestTimeout)
	defer cancel()
	_, err := n.Range(ctx, base.KeyspaceDefault, all)
	c.Intercept(nil)
	if got := c.Requests(read) - before; err != nil || got != 1 {
		t.Errorf("Range() = %v with %d reads, want success with 1", err, got)
	}
}

// A peer that answers with wrong, repeated and unknown IDs confuses only its own requests.
func TestWrongResponsesAreIgnored(t *testing.T) {
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	put(t, c, n, base.KeyspaceDefault, "a", "1")
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.Responses == nil {
			return routertest.Deliver
		}
		wrong := []*kvpb.Response{{}, {Id: 1}, {Id: 1 << 63}, {Id: ^uint64(0), Error: &kvpb.Error{Code: 99}}}
		for _, r := range m.Responses.Responses {
			wrong = append(wrong, &kvpb.Response{Id: r.Id + 1, Body: []byte{0xff}}, r, r)
		}
		m.Responses.Responses = wrong
		return routertest.Deliver
	})
	for i := range 100 {
		value := fmt.Sprint(i)
		put(t, c, n, base.KeyspaceDefault, "a", value)
		expectValue(t, c, n, "a", value)
	}
}

// A peer may answer a request that is still queued here. The request is sent all the same, and its own response counts.
func TestResponseToUnsentRequestIsIgnored(t *testing.T) {
	c, n := newSupported(t)
	answering, sending, answered, release := make(chan struct{}), make(chan struct{}), newGate(t), newGate(t)
	var first, second uint64 // IDs of the reads
	c.Intercept(func(m routertest.Message) routertest.Fate {
		switch {
		case has(m, read) && first == 0:
			first = m.Requests[0].Id
		case has(m, read) && second == 0:
			second = m.Requests[0].Id
			close(sending)
			<-release.opened
		case m.Responses != nil && first != 0 && second == 0:
			close(answering)
			<-answered.opened
			// The early response comes first, so that it has been handled when the read is answered.
			m.Responses.Responses = slices.Insert(m.Responses.Responses, 0, &kvpb.Response{
				Id:   second + 1,
				Body: []byte{0xff},
			})
		}
		return routertest.Deliver
	})
	var wg sync.WaitGroup
	wg.Go(func() { expectValue(t, c, n, "a", "") })
	<-answering
	wg.Go(func() { expectValue(t, c, n, "b", "") })
	<-sending
	wg.Go(func() { put(t, c, n, base.KeyspaceDefault, "a", "1") })
	c.Until("the write is queued", func() bool { _, bytes := n.Pending(1); return bytes > 0 })
	answered.open()
	c.Until("the first read is answered", func() bool { requests, _ := n.Pending(1); return requests == 2 })
	release.open()
	wg.Wait()
	expectValue(t, c, n, "a", "1")
}
