package batch

import (
	"context"
	"encoding/binary"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Sender sends the concurrent calls of one connection in batches. A call never waits for a stream: without an open one,
// it stays a unary call. A Sender is safe for concurrent use, and its goroutines end when the connection is closed.
type Sender struct {
	minCalls int
	batched  *atomic.Uint64

	mu          sync.Mutex
	lanes       map[string]*lane // by key
	freshLanes  int              // the number of lanes with isFresh
	pause       time.Duration    // the last pause; 0 if a stream has ended normally since then
	pausedUntil time.Time
}

// lane holds the calls that can share a stream, because they have the same headers, such as the keyspace and the token.
// Sender.mu guards its fields.
type lane struct {
	key     string
	calls   int     // pending calls, including unary ones
	stream  *Stream // nil if there is none
	isFresh bool    // it is too early to open another stream
}

// NewSender returns a Sender that puts a call into a batch if at least minCalls calls are pending, including that call.
// It counts such calls in batched.
func NewSender(minCalls int, batched *atomic.Uint64) *Sender {
	return &Sender{minCalls: minCalls, batched: batched, lanes: make(map[string]*lane)}
}

// Intercept is a grpc.UnaryClientInterceptor. It must be the last one of its connection.
func (s *Sender) Intercept(
	ctx context.Context, method string, req, reply any,
	conn *grpc.ClientConn, unary grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	if _, ok := methods[method]; ok {
		headers, _ := metadata.FromOutgoingContext(ctx)
		delete(headers, base.RouteHeader) // each call carries its own
		l, stream := s.enter(conn, headers)
		defer s.update(l, func() { l.calls-- })
		if stream != nil {
			if err := stream.Invoke(ctx, method, req, reply, opts...); err != ErrNotBatched {
				s.batched.Add(1)
				return err
			}
		}
	}
	return unary(ctx, method, req, reply, conn, opts...)
}

// enter adds a call to its lane. It returns the stream for the call, or nil.
func (s *Sender) enter(conn *grpc.ClientConn, headers metadata.MD) (*lane, *Stream) {
	key := appendKey(make([]byte, 0, 128), headers)
	s.mu.Lock()
	defer s.mu.Unlock()
	l := s.lanes[string(key)]
	if l == nil {
		l = &lane{key: string(key)}
		s.lanes[l.key] = l
	}
	l.calls++
	if l.calls < s.minCalls {
		return l, nil
	}
	if !l.isFresh && s.freshLanes < maxLanes && !time.Now().Before(s.pausedUntil) {
		l.isFresh = true
		s.freshLanes++
		go s.runStream(l, conn, headers)
	}
	return l, l.stream
}

// appendKey appends an encoding of headers that is equal only for equal headers.
func appendKey(key []byte, headers metadata.MD) []byte {
	names := make([]string, 0, 8)
	for name := range headers {
		names = append(names, name)
	}
	slices.Sort(names)
	for _, name := range names {
		for _, value := range headers[name] {
			key = append(binary.AppendUvarint(key, uint64(len(name))), name...)
			key = append(binary.AppendUvarint(key, uint64(len(value))), value...)
		}
	}
	return key
}

// runStream opens the next stream of a lane, and returns when that stream has ended.
func (s *Sender) runStream(l *lane, conn *grpc.ClientConn, headers metadata.MD) {
	permitNext := func() {
		s.update(l, func() {
			assert.Debug(l.isFresh, "a lane is permitted its next stream twice")
			l.isFresh = false
			s.freshLanes--
		})
	}
	stream, err := Open(metadata.NewOutgoingContext(context.Background(), headers), conn)
	if err != nil {
		if code := status.Code(err); code == codes.Internal || code == codes.Unavailable {
			// A proxy may have closed the whole connection because of the stream.
			s.update(l, func() { s.recordEndLocked(err) })
		}
		time.AfterFunc(minPause, permitNext) // if the error concerns the calls too, they get it as unary calls
		return
	}
	s.update(l, func() {
		if l.stream != nil {
			l.stream.Close()
		}
		l.stream, stream.renewal = stream, time.AfterFunc(renewalAge, permitNext)
	})
	defer time.AfterFunc(closingAge, stream.Close).Stop()
	err = stream.Wait()
	s.update(l, func() {
		if l.stream == stream {
			l.stream = nil
		}
		s.recordEndLocked(err)
	})
}

// recordEndLocked starts a pause if a stream has broken.
func (s *Sender) recordEndLocked(err error) {
	switch {
	case time.Now().Before(s.pausedUntil): // streams that break together count once
	case err == nil:
		s.pause = 0
	default:
		s.pause = base.Backoff{Min: minPause, Max: maxPause}.Next(s.pause)
		s.pausedUntil = time.Now().Add(s.pause)
	}
}

// update makes a change under s.mu, and removes the lane if it is then unused.
func (s *Sender) update(l *lane, change func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change()
	assert.Debug(l.calls >= 0, "a call leaves its lane twice")
	assert.Debug(s.freshLanes >= 0 && s.freshLanes <= maxLanes, "the count of fresh lanes is out of bounds")
	if l.calls == 0 && l.stream == nil && !l.isFresh && s.lanes[l.key] == l {
		delete(s.lanes, l.key)
	}
}
