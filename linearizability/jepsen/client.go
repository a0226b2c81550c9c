package jepsen

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	goclient "github.com/cairndb/cairn/client"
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

	mu            sync.Mutex
	workload      linearizability.Workload
	outcomes      Counts
	brokenWatches int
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
	w.outcomes.count(op.Outcome)
	if watch, ok := op.Response.(*historypb.WatchResponse); ok && watch.Broken {
		w.brokenWatches++
	}
}

// clientPool contains the clients of a stage and their shared state.
type clientPool struct {
	cluster.Dialer
	cluster   *cluster.Cluster // nil with fake nodes, which only raw clients call
	endpoints func() []string  // addresses of the nodes, read again for each new connection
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
//
// Half of the clients of a workload share a Go client: either the even or the odd ones among each four, as the seed
// decides. The others are raw clients, which make unary calls to one node at a time.
func (pool *clientPool) run(ctx context.Context, stop <-chan struct{}, clients int, r *base.Rand) {
	var wg sync.WaitGroup
	var shared *goclient.Client
	if pool.cluster != nil {
		var err error
		shared, err = pool.newGoClient(ctx, r)
		if err != nil {
			pool.cluster.RecordViolation("harness", "%v", err)
			return
		}
		defer shared.Close()
		defer func() { pool.batched.Add(shared.Stats().Batched) }()
	}
	parities := r.Uint64() // one bit for each workload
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
		parity := int(parities >> (stageIndex % len(pool.workloads)) & 1)
		isChosen := (c.caller.workloadIndex+c.caller.workloadIndex/4)%2 == parity
		if isChosen && shared != nil && !w.observer && w.keyspace.Group == nil { // a database has its own client
			kv := shared.Keyspace(cmp.Or(w.keyspace.Name, shared.Name()))
			c.caller.shipped = &shippedCaller{pool: pool, kv: kv, rand: c.rand}
			c.caller.onlyShipped = !w.usesLeases
			defer c.caller.shipped.closeWatch()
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
		case op.Outcome == linearizability.OK && c.caller.watchInterrupted(op.Response):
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
			if c.caller.shipped != nil {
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
	shipped       *shippedCaller    // nil for a raw client
	onlyShipped   bool              // canShip holds for all requests, so the caller needs no connection
}

// newCaller returns a caller for a keyspace. It first connects to the node with the given index.
func (pool *clientPool) newCaller(node int, ks cluster.Keyspace) *caller {
	c := &caller{pool: pool, keyspace: ks, node: node}
	c.newNumber()
	return c
}

// connect opens the connection unless it is open.
func (c *caller) connect(ctx context.Context) (err error) {
	if c.conn == nil && c.keyspace.Group == nil && !c.onlyShipped {
		all := c.pool.endpoints()
		c.conn, err = c.pool.Dial(ctx, all[c.node%len(all)], c.keyspace)
	}
	return err
}

// do executes a request over the open connection, and records it. final marks the requests that follow the last fault.
func (c *caller) do(ctx context.Context, req proto.Message, final bool) (*linearizability.Op, error) {
	op := c.pool.recorder.invoke(c.id, c.keyspace.ID, req, final)
	execute, classify := c.execute, outcomeOf
	if c.shipped != nil && canShip(req) {
		execute, classify = c.shipped.execute, claimedOutcome
	}
	resp, err := execute(ctx, req)
	if answer, ok := resp.(*historypb.AskResponse); ok && final && !answer.Served {
		err = fmt.Errorf("%w: node %d: %s", cluster.ErrNotServed, answer.NodeId, answer.Refusal)
	}
	text := ""
	if err != nil {
		resp, text = nil, err.Error()
	}
	c.pool.recorder.recordReturn(op, classify(req, err), resp, text)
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

// watchInterrupted reports whether a response is that of a watch whose stream may have broken. The Go client hides its
// streams, so only an event proves that its watch works.
func (c *caller) watchInterrupted(resp proto.Message) bool {
	f, ok := resp.(*historypb.WatchResponse)
	return ok && (f.Broken || c.shipped != nil && f.Events == 0)
}

// nextNode closes the connection, which may be half open, and switches to the next node.
func (c *caller) nextNode() {
	c.close()
	c.node++
}

// newNumber gives the caller a new client number for the history. Invariant: id % clientSlots == workloadIndex, which
// lets the workload recognize the client.
func (c *caller) newNumber() { c.id = int(c.pool.lastID.Add(1))*clientSlots + c.workloadIndex }

// clientSlots is larger than the number of clients of a workload.
const clientSlots = 1 << 10

func (c *caller) close() {
	if c.conn != nil {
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
