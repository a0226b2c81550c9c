package batch

import (
	"context"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/batchpb"
)

// oneBatch is a stream whose client sends one message, and reads each response after a microsecond.
type oneBatch struct {
	batchpb.Batch_CallsServer
	ctx     context.Context
	request *batchpb.CallsRequest
	start   time.Time
	codes   map[uint64]codes.Code
	took    map[uint64]time.Duration
	lastID  uint64
}

func (b *oneBatch) Context() context.Context { return b.ctx }

func (b *oneBatch) Recv() (request *batchpb.CallsRequest, err error) {
	request, b.request = b.request, nil
	if request == nil {
		return nil, io.EOF
	}
	return request, nil
}

func (b *oneBatch) SendMsg(m any) error {
	message := m.(pacedMessage).Message.(*batchpb.CallsResponse)
	for _, result := range message.Results {
		b.took[result.Id] = time.Since(b.start)
		if result.Failed {
			b.codes[result.Id] = status.Code((&call{result: result}).decode(nil))
		}
	}
	b.lastID = max(b.lastID, message.GetLastId())
	<-time.After(time.Microsecond)
	return nil
}

// serveBatch serves one batch, and checks that exactly the accepted calls are answered.
func serveBatch(t *testing.T, calls []byte) *oneBatch {
	b := &oneBatch{
		request: &batchpb.CallsRequest{Calls: calls, CanceledIds: []uint64{0, 1 << 60}},
		codes:   map[uint64]codes.Code{},
		took:    map[uint64]time.Duration{},
	}
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t)
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		b.ctx, b.start = ctx, time.Now()
		must(t, n.serve(b))
		want(t, "results", uint64(len(b.took)), b.lastID)
		want(t, "the budget is free at the end", n.budget.TryAcquire(ConnectionBytes), true)
	})
	return b
}

func encode(m proto.Message) []byte {
	encoded, _ := proto.Marshal(m) // the messages of the tests are valid
	return encoded
}

func encodePut(key string, timeout time.Duration) []byte {
	request := encode(&pb.PutRequest{Key: []byte(key)})
	return encode(&batchpb.Call{Method: batchpb.Method_METHOD_PUT, Request: request, TimeoutNanos: int64(timeout)})
}

func join(calls ...[]byte) (batch []byte) {
	for _, c := range calls {
		batch = protowire.AppendBytes(batch, c)
	}
	return batch
}

func TestBadCallFailsOrDelaysOnlyItself(t *testing.T) {
	malformedPut := encode(&batchpb.Call{Method: batchpb.Method_METHOD_PUT, Request: []byte{0xff}})
	for name, bad := range map[string]struct {
		call []byte
		code codes.Code
	}{
		"malformed call":    {[]byte{0xff}, codes.InvalidArgument},
		"malformed request": {malformedPut, codes.InvalidArgument},
		"empty":             {nil, codes.Unimplemented},
		"unknown method":    {encode(&batchpb.Call{Method: -1}), codes.Unimplemented},
		"forbidden":         {encodePut("forbidden", 0), codes.PermissionDenied},
		"enormous request":  {encodePut(strings.Repeat("k", 2<<20), 0), codes.InvalidArgument},
		"enormous response": {encodePut("large", 0), codes.OK},
		"slow":              {encodePut("sleep 1m", 0), codes.OK},
		"too slow":          {encodePut("sleep 1m", time.Second), codes.DeadlineExceeded},
		"expired":           {encodePut("a", -1), codes.DeadlineExceeded},
	} {
		t.Run(name, func(t *testing.T) {
			b := serveBatch(t, join(encodePut("a", 0), bad.call, encodePut("sleep 5us", 0)))
			want(t, "accepted calls", b.lastID, 3)
			want(t, "codes", [3]codes.Code{b.codes[1], b.codes[2], b.codes[3]}, [3]codes.Code{1: bad.code})
			if took := max(b.took[1], b.took[3]); took > 10*time.Microsecond {
				t.Errorf("the other calls took %s, want at most the time of 10 messages", took)
			}
		})
	}
}

func TestFloodOfCallsIsCutOff(t *testing.T) {
	b := serveBatch(t, []byte(strings.Repeat(string(join(encodePut("sleep 1s", 0))), 100_000)))
	if limit := uint64(ConnectionBytes / callCostBytes); b.lastID > limit || b.lastID < maxPendingCalls {
		t.Errorf("got %d accepted calls, want between %d and %d", b.lastID, maxPendingCalls, limit)
	}
}

func FuzzServe(f *testing.F) {
	f.Add(join(encodePut("a", 0), encodePut("sleep 1s", 1), nil))
	f.Add(append(join(encodePut("forbidden", 0)), 0x7f, 1))
	f.Fuzz(func(t *testing.T, calls []byte) { serveBatch(t, calls) })
}
