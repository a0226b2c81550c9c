package server

import (
	"bufio"
	"bytes"
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/metadata"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
)

func TestEnormousHeadersAreRefused(t *testing.T) {
	n := newFakeNode()
	n.response = &pb.PutResponse{}
	kv := pb.NewKVClient(serveFake(t, n))
	for size, ok := range map[int]bool{httpHeaderBytes / 2: true, 2 * httpHeaderBytes: false} {
		ctx := metadata.AppendToOutgoingContext(t.Context(), "padding", strings.Repeat("x", size))
		if _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("k")}); (err == nil) != ok {
			t.Errorf("put with a header of %d bytes: got %v, want success: %v", size, err, ok)
		}
	}
}

func TestOneHostCannotTakeAllUndecidedConnections(t *testing.T) {
	m := startMux(t, time.Hour)
	from := func(host byte) net.Conn { return silentConn{host: host, id: new(int)} }
	for range undecidedPerHost {
		if !m.track(from(1)) {
			t.Fatal("a connection below the limit was refused")
		}
	}
	if first, second := m.track(from(1)), m.track(from(2)); first || !second {
		t.Errorf("got %v for the flooding host and %v for another; want false and true", first, second)
	}
}

func TestSilentConnectionsDoNotKeepNodesOut(t *testing.T) {
	m := newConnMux(listen(t), newTestGate(nodeAt{host: 200}), time.Hour)
	defer m.wait()
	defer m.grpc.Close()
	for i := range undecidedConnections {
		m.track(silentConn{host: byte(i / undecidedPerHost), id: new(int)})
	}
	if client, node := m.track(silentConn{host: 100}), m.track(silentConn{host: 200}); client || !node {
		t.Errorf("got %v for a client and %v for a node; want false and true", client, node)
	}
}

// nodeAt is an Acceptor that knows a node at the host of a silentConn.
type nodeAt struct {
	Acceptor
	host byte
}

func (a nodeAt) Origin(c net.Conn) (string, bool) {
	return c.RemoteAddr().String(), c.(silentConn).host == a.host
}

// silentConn is a connection from a host that has sent nothing.
type silentConn struct {
	net.Conn
	host byte
	id   *int // makes it unique
}

func (c silentConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, c.host)} }
func (c silentConn) Close() error         { return nil }

// secureAcceptor stands for a secure node. The servers of FuzzAnonymous get their connections directly, so that all
// callers are anonymous.
type secureAcceptor struct{ Acceptor }

func (secureAcceptor) Security() clusterpb.Security { return clusterpb.Security_SECURITY_TLS }

// FuzzAnonymous sends what a caller without credentials can send after the handshake. Nothing may reach the data.
func FuzzAnonymous(f *testing.F) {
	n := newFakeNode()
	n.response = &pb.PutResponse{}
	s := newServer(f, n, Config{Acceptor: secureAcceptor{}})
	if _, err := s.EnableHTTP(func() error { return nil }, http.NotFoundHandler()); err != nil {
		f.Fatal(err)
	}
	l := listen(f)
	go func() { _ = s.Server.Serve(l) }()
	go func() { _ = s.Server.Serve(s.web.inner) }()
	f.Cleanup(s.Stop)

	for _, path := range []string{
		"/v3/kv/put", "/v3beta/kv/range", "/health/../v3/kv/put", "//v3/kv/put", "/version%2f..%2fv3/kv/put",
	} {
		f.Add([]byte("POST " + path +
			" HTTP/1.1\r\nHost: db\r\nAuthorization: Bearer a.b\r\nContent-Length: 14\r\n\r\n" + `{"key":"aw=="}`))
	}
	f.Add(grpcCall(pb.KV_Put_FullMethodName, "\x0a\x01k"))
	f.Add(grpcCall(pb.KV_Range_FullMethodName, "\x0a\x01k"))
	f.Fuzz(func(t *testing.T, data []byte) {
		const patience = 50 * time.Millisecond // for a response; a later effect fails a later input
		if protocolOf(data) != protocolHTTP {
			sendFrames(t, l.Addr().String(), data, patience)
		} else if r, err := http.ReadRequest(bufio.NewReader(bytes.NewReader(data))); err == nil {
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			s.web.http.Handler.ServeHTTP(httptest.NewRecorder(), r.WithContext(ctx))
		}
		n.mu.Lock()
		defer n.mu.Unlock()
		if len(n.commands)+len(n.reads)+n.readTxns+len(n.compactions) > 0 {
			t.Fatalf("an anonymous caller has written %v and read %v", n.commands, n.reads)
		}
	})
}

// grpcCall returns the bytes of a connection with one unary call.
func grpcCall(method, message string) []byte {
	var block bytes.Buffer
	fields := hpack.NewEncoder(&block)
	for _, h := range [][2]string{
		{":method", "POST"},
		{":scheme", "https"},
		{":path", method},
		{":authority", "db"},
		{"content-type", "application/grpc"},
	} {
		_ = fields.WriteField(hpack.HeaderField{Name: h[0], Value: h[1]}) // a buffer does not fail
	}
	out := bytes.NewBufferString(http2.ClientPreface)
	frames := http2.NewFramer(out, nil)
	_ = frames.WriteSettings()
	_ = frames.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block.Bytes(), EndHeaders: true})
	_ = frames.WriteData(1, true, append([]byte{0, 0, 0, 0, byte(len(message))}, message...))
	return out.Bytes()
}

// sendFrames sends data, and waits until the server answers a call or closes the connection.
func sendFrames(t *testing.T, address string, data []byte, patience time.Duration) {
	conn, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_ = conn.(*net.TCPConn).SetLinger(0) // leaves no port in TIME_WAIT
	_ = conn.SetDeadline(time.Now().Add(patience))
	_, _ = conn.Write(data)
	for frames := http2.NewFramer(nil, conn); ; {
		if frame, err := frames.ReadFrame(); err != nil || frame.Header().Type == http2.FrameHeaders {
			return
		}
	}
}
