package jepsen

import (
	"bufio"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
)

// recorder records the history of a stage, in memory for the checkers and in a file, which can be checked even if the
// harness is killed. It is safe for concurrent use. A client records an invocation before it sends the request, and the
// return after the response.
type recorder struct {
	clock func() time.Duration // time since the start of the run

	mu      sync.Mutex
	history linearizability.History
	file    *os.File
	buffer  *bufio.Writer
	writer  *linearizability.Writer
	err     error // first write error, which fails the stage at its end
}

// newRecorder starts the history of a stage with the writes of earlier stages that have an unknown outcome, since they
// may still take effect.
func newRecorder(path string, clock func() time.Duration, earlier []*linearizability.Op) (*recorder, error) {
	file, err := os.Create(path)
	if err != nil {
		return nil, fmt.Errorf("history: %w", err)
	}
	r := &recorder{file: file, buffer: bufio.NewWriterSize(file, 1<<20)}
	r.writer, err = linearizability.NewWriter(r.buffer)
	if err != nil {
		_ = file.Close() // err is more important
		return nil, fmt.Errorf("history %s: %w", filepath.Base(path), err)
	}
	for _, op := range earlier {
		r.invoke(op.Client, base.KeyspaceID(op.Keyspace), op.Request, false /* final */)
	}
	r.clock, r.history.Clock = clock, clock // set after the earlier writes, whose times are unknown
	return r, nil
}

// invoke records the invocation of a request.
func (r *recorder) invoke(client int, ks base.KeyspaceID, req proto.Message, final bool) *linearizability.Op {
	r.mu.Lock()
	defer r.mu.Unlock()
	op := r.history.Invoke(client, uint64(ks), req)
	op.Final = final
	r.keepError(r.writer.Invoke(op))
	return op
}

// recordReturn records the outcome of a request.
func (r *recorder) recordReturn(op *linearizability.Op, o linearizability.Outcome, resp proto.Message, text string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.history.Return(op, o, resp, text)
	r.keepError(r.writer.Return(op))
}

// lastFailure describes the latest request that has returned without success.
func (r *recorder) lastFailure() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, op := range slices.Backward(r.history.Ops) {
		if op.Err != "" {
			return fmt.Sprintf("%s, for %T %.200v", op.Err, op.Request, fmt.Sprint(op.Request))
		}
	}
	return "none"
}

func (r *recorder) keepError(err error) {
	if r.err == nil {
		r.err = err
	}
}

// recentOps is the number of operations that count as recent.
const recentOps = 500

// recentRequest returns a random recent request to a keyspace; nil if it finds none.
func (r *recorder) recentRequest(ks base.KeyspaceID, rand *base.Rand) proto.Message {
	r.mu.Lock()
	defer r.mu.Unlock()
	ops := r.history.Ops
	ops = ops[max(0, len(ops)-recentOps):]
	for from := len(ops); from > 0; {
		from = int(rand.Int63n(int64(from)))
		if base.KeyspaceID(ops[from].Keyspace) == ks {
			return ops[from].Request
		}
	}
	return nil
}

// close completes the file. Nothing is recorded after it.
func (r *recorder) close() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.keepError(r.writer.End())
	r.keepError(r.buffer.Flush())
	r.keepError(r.file.Close())
	if r.err != nil {
		return fmt.Errorf("history %s: %w", filepath.Base(r.file.Name()), r.err)
	}
	return nil
}

// carriedOver returns the operations that affect later stages: the writes with an unknown outcome, and the highest
// compaction of each keyspace.
func (r *recorder) carriedOver() []*linearizability.Op {
	r.mu.Lock()
	defer r.mu.Unlock()
	var out []*linearizability.Op
	compacted := make(map[uint64]*linearizability.Op)
	for _, op := range r.history.Ops {
		if c, ok := op.Request.(*pb.CompactionRequest); ok {
			last := compacted[op.Keyspace]
			isHighest := last == nil || last.Request.(*pb.CompactionRequest).Revision < c.Revision
			if op.Outcome != linearizability.Failed && isHighest {
				compacted[op.Keyspace] = op
			}
			continue
		}
		if op.Outcome == linearizability.Unknown {
			out = append(out, op)
		}
	}
	for _, ks := range slices.Sorted(maps.Keys(compacted)) {
		out = append(out, compacted[ks])
	}
	return out
}
