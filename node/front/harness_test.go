package front

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// The methods of the test service. Direct has both kinds of handler.
const (
	unaryMethod  = "/test.Service/Unary"
	directMethod = "/test.Service/Direct"
	streamMethod = "/test.Service/Stream"
)

type message = wrapperspb.BytesValue

// fixture is a server on connections in memory, so that tests can use synctest. Its handlers echo, unless a test replaces them before the first call.
type fixture struct {
	*Server
	t        testing.TB
	listener *bufconn.Listener

	unary  func(context.Context, *message) (any, error)
	direct func(Call, *message) Pending
	stream func(grpc.ServerStream) error
	calls  atomic.Int64 // of unary and direct
}

func newFixture(t testing.TB, cfg Config) *fixture {
	t.Helper()
	s, err := NewServer(cfg)
	if err != nil {
		t.Fatal(err)
	}
	f := &fixture{Server: s, t: t, listener: bufconn.Listen(64 << 10), stream: echoStream}
	f.unary = func(_ context.Context, m *message) (any, error) { return m, nil }
	f.direct = func(c Call, m *message) Pending {
		c.Wake()
		return pending{resp: m}
	}
	unary := func(_ any, ctx context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
		m := &message{}
		if err := decode(m); err != nil {
			return nil, err
		}
		f.calls.Add(1)
		return f.unary(ctx, m)
	}
	s.RegisterService(&grpc.ServiceDesc{
		ServiceName: "test.Service",
		Methods:     []grpc.MethodDesc{{MethodName: "Unary", Handler: unary}, {MethodName: "Direct", Handler: unary}},
		Streams: []grpc.StreamDesc{{
			StreamName: "Stream", ClientStreams: true, ServerStreams: true, Handler: func(_ any, ss grpc.ServerStream) error { return f.stream(ss) },
		}},
	}, nil)
	s.RegisterDirect(directMethod, func(c Call) (Pending, error) {
		m := &message{}
		if err := c.Decode(m); err != nil {
			return nil, err
		}
		f.calls.Add(1)
		return f.direct(c, m), nil
	})
	var serving sync.WaitGroup
	serving.Go(func() { _ = s.Serve(f.listener) })
	t.Cleanup(func() {
		s.Stop()
		serving.Wait()
	})
	return f
}

func echoStream(ss grpc.ServerStream) error {
	for {
		m := &message{}
		if err := ss.RecvMsg(m); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if err := ss.SendMsg(m); err != nil {
			return err
		}
	}
}

// pending is a direct call. Poll succeeds if resp is set.
type pending struct {
	resp *message
	wait func(context.Context) (any, error) // nil: returns resp
}

func (p pending) Poll() (any, bool) { return p.resp, p.resp != nil }

func (p pending) Wait(ctx context.Context) (any, error) {
	if p.wait == nil {
		return p.resp, nil
	}
	return p.wait(ctx)
}

// dial returns a client of grpc-go.
func (f *fixture) dial() *grpc.ClientConn {
	f.t.Helper()
	cc, err := grpc.NewClient("passthrough:///test", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(initialWindow), grpc.WithStaticConnWindowSize(initialWindow),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return f.listener.DialContext(ctx) }))
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(func() { _ = cc.Close() })
	return cc
}

func invoke(ctx context.Context, cc *grpc.ClientConn, method, text string, opts ...grpc.CallOption) (string, error) {
	resp := &message{}
	err := cc.Invoke(ctx, method, wrapperspb.Bytes([]byte(text)), resp, opts...)
	return string(resp.Value), err
}

// script writes the frames of a client.
type script struct {
	*http2.Framer
	block   bytes.Buffer
	encoder *hpack.Encoder
}

func newScript(w io.Writer, r io.Reader) *script {
	s := &script{Framer: http2.NewFramer(w, r)}
	s.encoder = hpack.NewEncoder(&s.block)
	_, _ = io.WriteString(w, http2.ClientPreface)
	_ = s.WriteSettings()
	return s
}

// open starts a call. more holds further names and values.
func (s *script) open(id uint32, method string, more ...string) {
	s.block.Reset()
	fields := append([]string{":method", "POST", ":scheme", "http", ":path", method, "content-type", grpcContentType}, more...)
	for i := 0; i < len(fields); i += 2 {
		_ = s.encoder.WriteField(hpack.HeaderField{Name: fields[i], Value: fields[i+1]})
	}
	_ = s.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: s.block.Bytes(), EndHeaders: true})
}

// call sends a complete request with a value of the given size.
func (s *script) call(id uint32, method string, size int) {
	s.open(id, method)
	raw, _ := proto.Marshal(wrapperspb.Bytes(make([]byte, size)))
	_ = s.WriteData(id, true, append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(raw))), raw...))
}

// rawClient is a client that may break the rules. It reads nothing before listen.
type rawClient struct {
	*script
	net.Conn

	mu   sync.Mutex
	seen seen
}

// seen is what a server has sent.
type seen struct {
	ended, refused, pings int // streams with a trailer, refused streams, and pings that need an answer
	goAway                http2.ErrCode
	goAways               int
	closed                bool
}

func (f *fixture) dialRaw() *rawClient {
	f.t.Helper()
	c, err := f.listener.Dial()
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(func() { _ = c.Close() })
	return &rawClient{script: newScript(c, c), Conn: c}
}

func (c *rawClient) listen() *rawClient {
	go func() {
		for closed := false; !closed; {
			f, err := c.ReadFrame()
			c.mu.Lock()
			switch f := f.(type) {
			case *http2.HeadersFrame:
				c.seen.ended += count(f.StreamEnded())
			case *http2.RSTStreamFrame:
				c.seen.refused += count(f.ErrCode == http2.ErrCodeRefusedStream)
			case *http2.PingFrame:
				c.seen.pings += count(!f.IsAck())
			case *http2.GoAwayFrame:
				c.seen.goAway, c.seen.goAways = f.ErrCode, c.seen.goAways+1
			}
			closed, c.seen.closed = err != nil, err != nil
			c.mu.Unlock()
		}
	}()
	return c
}

func count(b bool) int {
	if b {
		return 1
	}
	return 0
}

// want compares everything that the server has sent, once it is idle.
func (c *rawClient) want(t *testing.T, want seen) {
	t.Helper()
	synctest.Wait()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.seen != want {
		t.Errorf("got %+v, want %+v", c.seen, want)
	}
}
