package sim

import (
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
)

// client executes the requests of a workload one at a time. It uses one node, and may switch to another after an error.
type client struct {
	world     *world
	rangeInfo *rangeInfo
	number    int // identifies the client in the history
	rand      *base.Rand
	nodeIndex int // the node that receives the client's requests
	ended     bool
}

// clientTimeout is the timeout of a request, at the client and at the node.
const clientTimeout = 4 * time.Second

// scheduleNext schedules the client's next request.
func (c *client) scheduleNext() {
	w := c.world
	w.queue.put(c.nextRequestTime(), func() {
		if w.clientsStopped || w.opsLeft <= 0 {
			c.ended = true
			return
		}
		req := c.rangeInfo.workload.Next(c.number, c.rand)
		if req == nil {
			c.scheduleNext()
			return
		}
		w.opsLeft--
		c.do(req, false /* final */, func(op *linearizability.Op) {
			c.rangeInfo.workload.Ended(op)
			if op.Outcome != linearizability.OK {
				c.nodeIndex = int(c.rand.Int63n(int64(len(w.nodes))))
			}
			c.scheduleNext()
		})
	})
}

// nextRequestTime returns the time of the next request. The clients of multi-range reads act in simultaneous bursts, so
// that their requests overlap.
func (c *client) nextRequestTime() time.Duration {
	w := c.world
	if c.rangeInfo.workloadName != snapshotWorkload {
		return w.now + exponential(c.rand, w.plan.Think) + time.Microsecond
	}
	if burst := 10 * w.plan.Think; c.rand.Int63n(10) == 0 {
		return (w.now/burst+1)*burst + exponential(c.rand, w.plan.Think/100)
	}
	return w.now + exponential(c.rand, w.plan.Think/50) + time.Microsecond
}

// do executes a request, and calls done once with the completed operation. final marks the requests that follow the
// last fault.
func (c *client) do(req proto.Message, final bool, done func(*linearizability.Op)) {
	w := c.world
	op := c.rangeInfo.history.Invoke(c.number, uint64(c.rangeInfo.keyspace), req)
	op.Final = final
	w.hashEvent(noteInvoke, uint64(c.number), uint64(op.Invoked))
	if w.tracing() {
		w.tracef("client %d of %s to node %d: %v", c.number, c.rangeInfo.id, c.nodeIndex+1, req)
	}
	ended := false
	end := func(outcome linearizability.Outcome, m proto.Message, text string) {
		if ended {
			return
		}
		ended = true
		c.rangeInfo.history.Return(op, outcome, m, text)
		w.hashEvent(noteReturn, uint64(c.number), uint64(op.Invoked), uint64(outcome))
		if w.tracing() {
			w.tracef("client %d of %s: %s %s %v", c.number, c.rangeInfo.id, outcome, text, m)
		}
		switch outcome {
		case linearizability.OK:
			w.result.OK++
		case linearizability.Failed:
			w.result.Failed++
		default:
			w.result.Unknown++
		}
		done(op)
	}
	writes := !isReadOnly(req)
	answer := func(m proto.Message, err error) {
		switch outcome := outcomeOf(writes, err); outcome {
		case linearizability.OK:
			end(outcome, proto.Clone(m), "")
		default:
			end(outcome, nil, err.Error())
		}
	}
	w.queue.put(w.now+clientTimeout, func() { answer(nil, &base.Ambiguous{Cause: errDeadline}) })
	c.send(op, answer)
}

// send sends a request to the client's node. answer may be called several times.
func (c *client) send(op *linearizability.Op, answer func(proto.Message, error)) {
	w, to := c.world, c.nodeIndex
	me := w.net.clientEndpoint()
	reply := func(m proto.Message, err error) {
		w.net.send(to, me, classControl, messageBytes, func() { answer(m, err) })
	}
	w.net.send(me, to, classControl, messageBytes, func() {
		p := w.nodes[to].process
		if p == nil {
			reply(nil, errRefused)
			return
		}
		p.do(func() { p.gateway.serve(c.rangeInfo.keyspace, op, clientTimeout, reply) })
		if w.nodes[to].process == p && w.nodes[to].pauses > 0 {
			w.count("requests to a paused node")
		}
	})
}

// errRefused is the error if no process is listening: the request had no effect.
var errRefused = errors.New("connection refused")

// isReadOnly reports whether a request is read-only.
func isReadOnly(req proto.Message) bool {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return true
	case *pb.TxnRequest:
		return isReadOnlyTxn(r)
	}
	return false
}

// outcomeOf returns the outcome of a request with an error. A write with an ambiguous error may have been applied. A
// read without a response has failed.
func outcomeOf(writes bool, err error) linearizability.Outcome {
	var ambiguous *base.Ambiguous
	switch {
	case err == nil:
		return linearizability.OK
	case writes && errors.As(err, &ambiguous):
		return linearizability.Unknown
	}
	return linearizability.Failed
}
