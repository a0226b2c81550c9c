package jepsen

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/historypb"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// stageWorkload is a workload of a stage. Its methods are safe for concurrent use.
type stageWorkload struct {
	name, prefix string
	observer     bool // the workload only observes the cluster and writes nothing
	usesLeases   bool // the clients hold leases, and wait for pauseLease when they have no request
	keyspace     cluster.Keyspace
	splitKey     func(key []byte) []byte // as in linearizability.Kind

	mu       sync.Mutex
	workload linearizability.Workload
}

func (w *stageWorkload) next(client int, r *base.Rand) proto.Message {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.workload.Next(client, r)
}

func (w *stageWorkload) ended(op *linearizability.Op) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.workload.Ended(op)
}

// clientPool contains the clients of a stage and their shared state.
type clientPool struct {
	cluster.Dialer
	endpoints func() []string // addresses of the nodes, read again for each new connection
	recorder  *recorder
	meter     *meter        // counts all operations of the run
	calls     *meter        // counts this stage's operations, except watches, which would distort the latencies
	pause     time.Duration // how long each client waits after a request
	lastID    *atomic.Int64 // last client number; numbers are unique in the run
	workloads []*stageWorkload
	streams   streams       // watch streams shared by several clients
	batched   atomic.Uint64 // counts the requests that were sent in batches
	combined  atomic.Uint64 // counts those of them whose batch had several requests

	mu      sync.Mutex
	since   time.Time        // only operations that started later prove the recovery of a client
	waiting map[int]struct{} // clients that have not recovered
	done    chan struct{}    // closed when all clients have recovered; nil if no goroutine waits
}

// Pauses of a client after a failure: long enough to avoid a busy loop, but short compared with a fault.
const (
	pauseNoConnection = 50 * time.Millisecond
	pauseIdle         = 2 * time.Millisecond
	// pauseLease is how long a client with a lease waits when its workload has no request for it. A few dozen such
	// pauses exceed the TTL.
	pauseLease = 100 * time.Millisecond
)

// run runs clients until stop is closed, and waits for their current requests. If ctx ends, it cancels these requests.
func (pool *clientPool) run(ctx context.Context, stop <-chan struct{}, clients int, r *base.Rand) {
	var wg sync.WaitGroup
	var groups []*batchGroup
	for stageIndex := range clients {
		w := pool.workloads[stageIndex%len(pool.workloads)]
		c := &client{
			pool:       pool,
			stageIndex: stageIndex,
			workload:   w,
			caller:     pool.newCaller(stageIndex /* node */, w.keyspace),
			rand:       base.NewRand(r.Uint64()),
		}
		c.caller.workloadIndex = stageIndex / len(pool.workloads)
		c.caller.newNumber()
		if i := c.caller.workloadIndex; i%2 == 1 && w.keyspace.Group == nil { // the others make unary calls
			if i/2/batchGroupSize == len(groups) {
				groups = append(groups, newBatchGroup(c.caller.node))
			}
			c.caller.batchGroup = groups[len(groups)-1]
		}
		wg.Go(func() { c.run(ctx, stop) })
	}
	wg.Wait()
}

// recordSuccess records that a client has succeeded in an operation which started at start.
func (pool *clientPool) recordSuccess(stageIndex int, start time.Time) {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	if pool.done == nil || start.Before(pool.since) {
		return
	}
	delete(pool.waiting, stageIndex)
	if len(pool.waiting) == 0 {
		close(pool.done)
		pool.done = nil
	}
}

// recovered returns a channel that is closed when each client has succeeded in an operation that starts after the call.
// Only one goroutine may wait at a time.
func (pool *clientPool) recovered(clients int) <-chan struct{} {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	pool.since, pool.waiting, pool.done = time.Now(), make(map[int]struct{}), make(chan struct{})
	for stageIndex := range clients {
		pool.waiting[stageIndex] = struct{}{}
	}
	return pool.done
}

// notRecovered returns the number of clients that have not recovered yet.
func (pool *clientPool) notRecovered() int {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	return len(pool.waiting)
}

// client is a goroutine that executes the requests of a workload one at a time.
type client struct {
	pool       *clientPool
	stageIndex int // index among the clients of the stage
	workload   *stageWorkload
	caller     *caller
	rand       *base.Rand
}

func (c *client) run(ctx context.Context, stop <-chan struct{}) {
	defer c.caller.close()
	for shouldContinue(ctx, stop) {
		if err := c.caller.connect(ctx); err != nil {
			c.caller.nextNode()
			cluster.SleepUnlessStopped(ctx, stop, pauseNoConnection)
			continue
		}
		req := c.workload.next(c.caller.id, c.rand)
		if req == nil {
			idle := pauseIdle
			if c.workload.usesLeases {
				idle = pauseLease
			}
			cluster.SleepUnlessStopped(ctx, stop, max(idle, c.pool.pause/10))
			continue
		}
		start := time.Now()
		op, err := c.caller.do(ctx, req, false /* final */)
		ended := time.Now()
		c.pool.meter.record(ended, ended.Sub(start), op.Outcome)
		if _, watch := req.(*historypb.WatchRequest); !watch && c.pool.calls != nil {
			c.pool.calls.record(ended, ended.Sub(start), op.Outcome)
		}
		c.workload.ended(op)
		switch {
		case op.Outcome == linearizability.OK && streamBroke(op.Response):
			c.caller.nextNode()
		case op.Outcome == linearizability.OK:
			c.pool.recordSuccess(c.stageIndex, start)
		case op.Outcome == linearizability.Unknown:
			c.caller.newNumber() // after an unknown outcome, a client must continue as a new process
			c.caller.nextNode()
		case retryElsewhere(err):
			c.caller.nextNode()
			cluster.SleepUnlessStopped(ctx, stop, cluster.PauseRefused)
		}
		if pause := c.pool.pause; pause > 0 {
			if c.caller.batchGroup != nil {
				pause = time.Until(time.Now().Add(pause).Round(pause)) // clients that wake together share a batch
			}
			cluster.SleepUnlessStopped(ctx, stop, pause)
		}
	}
}

// caller is a connection to a node, with the client number for the history. It is not safe for concurrent use.
type caller struct {
	pool          *clientPool
	keyspace      cluster.Keyspace
	id            int // number in the history
	workloadIndex int // constant index among the clients of the workload
	node          int
	conn          *cluster.NodeConn // nil if not connected
	batchGroup    *batchGroup       // nil if the caller has its own connection
}

// newCaller returns a caller for a keyspace. It first connects to the node with the given index.
func (pool *clientPool) newCaller(node int, ks cluster.Keyspace) *caller {
	c := &caller{pool: pool, keyspace: ks, node: node}
	c.newNumber()
	return c
}

// connect opens the connection unless it is open.
func (c *caller) connect(ctx context.Context) (err error) {
	if c.batchGroup != nil {
		return c.batchGroup.connect(ctx, c)
	}
	if c.conn == nil && c.keyspace.Group == nil {
		c.conn, err = c.dial(ctx)
	}
	return err
}

func (c *caller) dial(ctx context.Context, options ...grpc.DialOption) (*cluster.NodeConn, error) {
	all := c.pool.endpoints()
	return c.pool.Dial(ctx, all[c.node%len(all)], c.keyspace, options...)
}

// do executes a request over the open connection, and records it. final marks the requests that follow the last fault.
func (c *caller) do(ctx context.Context, req proto.Message, final bool) (*linearizability.Op, error) {
	op := c.pool.recorder.invoke(c.id, c.keyspace.ID, req, final)
	resp, err := c.execute(ctx, req)
	if answer, ok := resp.(*historypb.AskResponse); ok && final && !answer.Served {
		resp, err = nil, fmt.Errorf("%w: node %d: %s", cluster.ErrNotServed, answer.NodeId, answer.Refusal)
	}
	text := ""
	if err != nil {
		text = err.Error()
	}
	c.pool.recorder.recordReturn(op, outcomeOf(req, err), resp, text)
	return op, err
}

func (c *caller) execute(ctx context.Context, req proto.Message) (proto.Message, error) {
	if f, ok := req.(*historypb.WatchRequest); ok {
		return cluster.AsMessage(c.runWatch(ctx, f))
	}
	if g := c.keyspace.Group; g != nil {
		return g.Call(ctx, c.pool.splitKey(cluster.FirstKey(req)), req)
	}
	return c.conn.Call(ctx, req)
}

// streamBroke reports whether a response is that of a watch with a broken stream.
func streamBroke(resp proto.Message) bool {
	f, ok := resp.(*historypb.WatchResponse)
	return ok && f.Broken
}

// nextNode closes the connection, which may be half open, and switches to the next node.
func (c *caller) nextNode() {
	if c.batchGroup != nil {
		c.batchGroup.leave(c.node)
	}
	c.close()
	c.node++
}

// newNumber gives the caller a new client number for the history. Invariant: id % clientSlots == workloadIndex, which
// lets the workload recognize the client.
func (c *caller) newNumber() { c.id = int(c.pool.lastID.Add(1))*clientSlots + c.workloadIndex }

// clientSlots is larger than the number of clients of a workload.
const clientSlots = 1 << 10

func (c *caller) close() {
	switch {
	case c.conn == nil:
	case c.batchGroup != nil:
		c.batchGroup.release(c.node)
	default:
		c.conn.Close()
	}
	c.conn = nil
}

// shouldContinue reports whether ctx is still live and stop is still open.
func shouldContinue(ctx context.Context, stop <-chan struct{}) bool {
	select {
	case <-ctx.Done():
		return false
	case <-stop:
		return false
	default:
		return true
	}
}
