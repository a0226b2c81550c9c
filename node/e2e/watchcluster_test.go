package e2e

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/node/etcdapi"
	"github.com/cairndb/cairn/raftgroup"
)

// A watch ends when its keyspace is dropped. A watch that requires a leader also ends when there is no leader.
func TestWatchEndsOnDropOrLeaderLoss(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	c.waitReady()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	t.Run("dropped", func(t *testing.T) { droppedKeyspace(t, ctx, c) })
	t.Run("no leader", func(t *testing.T) { noLeader(t, ctx, c) })
}

// droppedKeyspace checks that dropping a keyspace ends its watches on every node with the reason, and that new streams
// are refused.
func droppedKeyspace(t *testing.T, ctx context.Context, c *cluster) {
	c.createSharded("doomed", "m")
	c.createSharded("kept")
	doomed := withKeyspace(ctx, "doomed")
	var all []*clientWatch
	var raw []*rawWatch
	for _, p := range c.procs {
		one := &clientWatch{t, c.client(p.addr).Watch(doomed, "a", clientv3.WithCreatedNotify())}
		whole := &clientWatch{
			t,
			c.client(p.addr).Watch(doomed, "", clientv3.WithPrefix(),
				clientv3.WithPrevKV(), clientv3.WithCreatedNotify()),
		}
		all = append(all, one, whole)
		w := openRaw(t, doomed, dialRaw(t, p.addr))
		w.create(&pb.WatchCreateRequest{Key: []byte("z")})
		if r := w.next(); !r.Created || r.Canceled {
			t.Fatalf("%v", r)
		}
		raw = append(raw, w)
	}
	for _, w := range all {
		w.created()
	}
	kept := &clientWatch{t, c.client().Watch(withKeyspace(ctx, "kept"), "a", clientv3.WithCreatedNotify())}
	kept.created()
	if _, err := c.client().Put(doomed, "a", "1"); err != nil {
		t.Fatal(err)
	}
	// Cairn's client reports one update, and then the error that ends the watch.
	own, kv := make(chan error, 2), c.goClient().Keyspace("doomed")
	go func() {
		for _, err := range kv.Watch(ctx, client.WatchOptions{Span: client.All(), From: 1}) {
			own <- err
		}
	}()
	if err := <-own; err != nil {
		t.Fatal(err)
	}
	for _, w := range all {
		w.want("before the end", "put a=1")
	}
	c.cairn("keyspace", "drop", "doomed", "--yes-delete-all-of", "doomed")
	const why = "the keyspace was dropped"
	for i, w := range all {
		if r := w.next(); !r.Canceled || r.Err() == nil ||
			!strings.Contains(r.Err().Error(), why) || len(r.Events) > 0 {
			t.Errorf("watch %d: %+v, %v", i, r, r.Err())
		}
	}
	var none *client.NoKeyspace // the error if the client was just resuming the watch
	if err := <-own; err == nil || !strings.Contains(err.Error(), why) && !errors.As(err, &none) {
		t.Errorf("Cairn's client: %v", err)
	}
	for _, w := range raw {
		if r, err := w.stream.Recv(); grpcstatus.Code(err) != codes.NotFound || !strings.Contains(err.Error(), why) {
			t.Errorf("%v, %v", r, err)
		}
	}
	for _, p := range c.procs {
		w := openRaw(t, doomed, dialRaw(t, p.addr))
		// Send fails if the node has already ended the stream.
		_ = w.stream.Send(&pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("a")}},
		})
		r, err := w.stream.Recv()
		known := err != nil && strings.Contains(err.Error(), why) // the node remembers names for a moment
		if grpcstatus.Code(err) != codes.NotFound ||
			!known && !strings.Contains(err.Error(), "keyspace doomed does not exist") {
			t.Errorf("a stream of what is no more, through %s: %v, %v", p.name, r, err)
		}
	}
	if _, err := c.client().Put(withKeyspace(ctx, "kept"), "a", "2"); err != nil {
		t.Fatal(err)
	}
	kept.want("of another keyspace", "put a=2")
}

// noLeader checks that, as with etcd, streams that require a leader end after three election timeouts without a leader.
// Other streams continue when a leader returns, and miss nothing.
func noLeader(t *testing.T, ctx context.Context, c *cluster) {
	p := c.procs[0]
	cl := c.client(p.addr)
	requireLeader := clientv3.WithRequireLeader(ctx)
	watchWithLeader := func(keys ...string) (out []*clientWatch) {
		t.Helper()
		// Retry, because a new stream is refused during a leadership transfer.
		eventually(t, 20*time.Second, func() (err error) {
			out = nil
			for _, key := range keys {
				out = append(out, &clientWatch{t, cl.Watch(requireLeader, key, clientv3.WithCreatedNotify())})
			}
			for _, w := range out {
				r := w.next()
				err = errors.Join(err, r.Err())
			}
			return err
		})
		return out
	}
	leaderWatches := watchWithLeader("a", "b", "c") // these watches share one stream
	patient := &clientWatch{t, cl.Watch(ctx, "a", clientv3.WithCreatedNotify())}
	patient.created()
	if _, err := cl.Put(ctx, "a", "1"); err != nil {
		t.Fatal(err)
	}
	leaderWatches[0].want("with a leader", "put a=1")
	patient.want("with a leader", "put a=1")
	began := time.Now()
	c.procs[1].kill()
	c.procs[2].kill()
	for i, w := range leaderWatches {
		if r := w.next(); !r.Canceled || !errors.Is(r.Err(), rpctypes.ErrNoLeader) {
			t.Errorf("watch %d: %+v, %v", i, r, r.Err())
		}
		if r, ok := <-w.responses; ok {
			t.Errorf("watch %d continues: %+v", i, r)
		}
	}
	// The node checks for a leader once per election timeout, and ends the streams after MaxLeaderlessChecks failed
	// checks. The first check may come at once.
	const election = raftgroup.ElectionTicks * raftgroup.TickInterval
	if after := time.Since(began); after < (etcdapi.MaxLeaderlessChecks-1)*election {
		t.Errorf("told after %s, before three elections can have failed", after)
	}
	refused := &clientWatch{t, cl.Watch(requireLeader, "a")}
	if r := refused.next(); !r.Canceled || !errors.Is(r.Err(), rpctypes.ErrNoLeader) {
		t.Errorf("a watch that wants a leader, where there is none: %+v, %v", r, r.Err())
	}
	select {
	case r, ok := <-patient.responses:
		t.Errorf("who does not ask is told: %+v, %v", r, ok)
	default:
	}
	c.procs[1].start()
	c.procs[2].start()
	other := c.client(c.procs[1].addr)
	eventually(t, 60*time.Second, func() error {
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		_, err := other.Txn(ctx).If(clientv3.Compare(clientv3.Value("a"), "=", "1")).Then(clientv3.OpPut("a", "2")).
			Commit()
		return err
	})
	patient.want("with a leader again", "put a=2")
	again := watchWithLeader("a")[0]
	if _, err := cl.Put(ctx, "a", "3"); err != nil {
		t.Fatal(err)
	}
	again.want("with a leader again", "put a=3")
	patient.want("with a leader again", "put a=3")
}

// Each of five nodes serves a watch of one range, and loses its replica of that range during the watch. No event is
// lost or repeated.
func TestWatchServedElsewhere(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 5)
	c.waitReady()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	c.createSharded("wanders")
	ctx = withKeyspace(ctx, "wanders")
	rs, err := c.rangeCommand("range", "ls", "--keyspace", "wanders")
	if err != nil || len(rs) != 1 {
		t.Fatalf("%v, %v", rs, err)
	}
	var follows []*sequenceWatch
	for _, p := range c.procs {
		f := &sequenceWatch{
			clientWatch: &clientWatch{
				t,
				c.client(p.addr).Watch(ctx, "f/", clientv3.WithPrefix(), clientv3.WithCreatedNotify()),
			},
		}
		f.created()
		follows = append(follows, f)
	}
	n, end := putSequence(ctx, c.client())
	lost := map[uint64]bool{}
	for round := 0; round < 4 && len(lost) < len(c.procs); round++ {
		c.moveReplicas(rs[0].ID, lost)
	}
	if len(lost) != len(c.procs) {
		t.Errorf("only %v have lost a replica", lost)
	}
	end()
	if *n == 0 {
		t.Error("nothing was written")
	}
	for _, f := range follows {
		f.upTo(*n)
	}
	t.Logf("%d events through each of %d nodes", *n, len(follows))
}

// putSequence puts the values 0, 1, 2, … until end is called. After that, *n is the number of values.
func putSequence(ctx context.Context, cl *clientv3.Client) (n *int, end func()) {
	until, cancel := context.WithCancel(ctx)
	n = new(int)
	var wg sync.WaitGroup
	wg.Go(func() {
		tick := time.NewTicker(2 * time.Millisecond)
		defer tick.Stop()
		for ; ; *n++ {
			key := fmt.Sprintf("f/%d/%06d", *n%10, *n)
			// A failed put may have taken effect, so each value has a separate key, which is written only if it is
			// absent.
			for done := false; !done; {
				select {
				case <-tick.C:
				case <-until.Done():
					return
				}
				_, err := cl.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(key), "=", 0)).
					Then(clientv3.OpPut(key, fmt.Sprint(*n))).Commit()
				done = err == nil
			}
		}
	})
	return n, func() {
		cancel()
		wg.Wait()
	}
}

// moveReplicas moves a range to the nodes that have no replica of it. For the third replica, it prefers a node that has
// lost a replica before. It adds the nodes that lose their replica to lost.
func (c *cluster) moveReplicas(id uint64, lost map[uint64]bool) {
	c.t.Helper()
	var have, to []uint64
	c.eventually(30*time.Second, func() error {
		s, err := c.status(c.procs[0])
		have = nil
		if err == nil {
			for _, r := range s.Ranges {
				for _, rep := range r.Replicas {
					if r.ID == id {
						have = append(have, rep.Node)
					}
				}
			}
		}
		if err == nil && len(have) != 3 {
			err = fmt.Errorf("%d replicas", len(have))
		}
		return err
	})
	for node := range uint64(len(c.procs)) {
		if !slices.Contains(have, node+1) {
			to = append(to, node+1)
		}
	}
	slices.SortStableFunc(have, func(a, b uint64) int { // nodes that have already lost a replica come first
		switch {
		case lost[a] == lost[b]:
			return 0
		case lost[a]:
			return -1
		}
		return 1
	})
	to = append(to, have[:3-len(to)]...)
	var names []string
	for _, node := range to {
		names = append(names, fmt.Sprintf("n%d", node))
	}
	c.want(c.procs[0], "range", "move", "--range", fmt.Sprintf("r%d", id), "--to", strings.Join(names, ","), "--wait")
	for _, node := range have {
		if !slices.Contains(to, node) {
			lost[node] = true
		}
	}
}
