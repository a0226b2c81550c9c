package server

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"runtime"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// testTimeout ends a test that waits for an event which does not come.
const testTimeout = 30 * time.Second

// rawClient writes the frames of HTTP/2 itself, to do what gRPC's client would not.
type rawClient struct {
	*http2.Framer
	t      *testing.T
	conn   net.Conn
	block  bytes.Buffer
	fields *hpack.Encoder
	next   uint32 // id of the next stream
}

func dialRaw(t *testing.T, address string, settings ...http2.Setting) *rawClient {
	t.Helper()
	conn := dialAndSend(t, address, http2.ClientPreface)
	c := &rawClient{Framer: http2.NewFramer(conn, conn), t: t, conn: conn, next: 1}
	c.fields = hpack.NewEncoder(&c.block)
	c.must(c.WriteSettings(settings...))
	return c
}

// dialAndSend returns a connection that is open until the test ends.
func dialAndSend(t *testing.T, address, text string) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(testTimeout))
	_, _ = io.WriteString(conn, text) // the server may refuse it before the end
	return conn
}

func (c *rawClient) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// open starts a stream with headers, given as names and values, and returns its id.
func (c *rawClient) open(verb, path string, headers ...string) uint32 {
	c.block.Reset()
	headers = append([]string{":method", verb, ":scheme", "http", ":path", path, ":authority", "db"}, headers...)
	for i := 0; i < len(headers); i += 2 {
		c.must(c.fields.WriteField(hpack.HeaderField{Name: headers[i], Value: headers[i+1]}))
	}
	id := c.next
	c.next += 2
	c.must(c.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: c.block.Bytes(), EndHeaders: true}))
	return id
}

// call starts a call of gRPC, and sends no request yet.
func (c *rawClient) call(method string, headers ...string) uint32 {
	return c.open(http.MethodPost, method, append([]string{"content-type", "application/grpc"}, headers...)...)
}

// sync returns when the server has read all frames so far, with the number of streams that it has reset meanwhile.
func (c *rawClient) sync() (resets int) {
	c.must(c.WritePing(false, [8]byte{}))
	for {
		frame, err := c.ReadFrame()
		c.must(err)
		switch frame := frame.(type) {
		case *http2.RSTStreamFrame:
			resets++
		case *http2.PingFrame:
			if frame.IsAck() {
				return resets
			}
		}
	}
}

// liveBytes returns the memory that the process uses for objects and stacks.
func liveBytes() int64 {
	runtime.GC()
	runtime.GC() // empties the pools
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc + m.StackInuse)
}

// serveAnonymous returns the address of a server to which all callers are anonymous.
func serveAnonymous(t *testing.T) string {
	l := listen(t)
	connect(t, newServer(t, newFakeNode(), Config{Acceptor: secureAcceptor{}}), l)
	return l.Addr().String()
}

// An empty header takes one byte on the wire, and about a hundred in memory.
func TestUnfinishedStreamsWithManyHeadersUseLittleMemory(t *testing.T) {
	const streams, fields, limit = 500, 1900, 8 << 20
	var headers []string
	for range fields {
		headers = append(headers, "a", "")
	}
	l := listen(t)
	connect(t, newServer(t, newFakeNode(), Config{}), l)
	anonymous, insecure := serveAnonymous(t), l.Addr().String()
	for name, c := range map[string]struct{ address, method string }{
		"no gRPC":       {anonymous, ""},
		"public method": {anonymous, healthpb.Health_Check_FullMethodName},
		"anonymous put": {anonymous, pb.KV_Put_FullMethodName},
		"permitted put": {insecure, pb.KV_Put_FullMethodName},
	} {
		t.Run(name, func(t *testing.T) {
			before, client := liveBytes(), dialRaw(t, c.address)
			for i := range streams {
				headers[1] = fmt.Sprint(i) // so that no two streams can share their header
				if c.method == "" {
					client.open(http.MethodGet, "/", headers...)
				} else {
					client.call(c.method, headers...)
				}
			}
			client.sync()
			if grown := liveBytes() - before; grown > limit {
				t.Errorf("%d streams take %d MiB, want at most %d", streams, grown>>20, limit>>20)
			}
		})
	}
}

func TestHTTPRequestWithManyHeadersIsRefusedBeforeItsEnd(t *testing.T) {
	n := newFakeNode()
	n.response = &pb.PutResponse{}
	s, address, ended := serveBoth(t, n)
	defer wantServed(t, ended)
	defer s.Stop()
	header := func(fields int) string {
		text := "POST / HTTP/1.1\r\nHost: db\r\nContent-Length: 2000\r\n"
		for i := range fields {
			text += fmt.Sprintf("h%d:\r\n", i)
		}
		return text
	}
	status := func(conn net.Conn) string {
		response := make([]byte, 1<<10)
		n, err := conn.Read(response)
		if err != nil {
			return err.Error()
		}
		line, _, _ := strings.Cut(string(response[:n]), "\r\n")
		return line
	}
	conn := dialAndSend(t, address, "")
	for range 3 { // neither the lines of a body nor those of earlier requests count
		_, _ = io.WriteString(conn, header(100)+"\r\n"+strings.Repeat("k\n", 1000))
		if got, want := status(conn), "HTTP/1.1 200 OK"; got != want {
			t.Fatalf("request with 100 headers: got %q, want %q", got, want)
		}
	}
	_, _ = io.WriteString(conn, header(300))
	if got, want := status(conn), "HTTP/1.1 400 Bad Request"; got != want {
		t.Errorf("unfinished request with 300 headers: got %q, want %q", got, want)
	}
}

// A proxy still sends the request of a call that was refused. At a second reset of the stream, nginx gives up the
// connection, and fails the calls of other clients on it.
func TestRefusedStreamIsResetOnce(t *testing.T) {
	client := dialRaw(t, serveAnonymous(t))
	id := client.call(pb.KV_Put_FullMethodName)
	resets := client.sync()
	for range 5 {
		client.must(client.WriteData(id, false, make([]byte, 1000)))
	}
	resets += client.sync()
	if resets > 1 {
		t.Errorf("the stream was reset %d times, want at most once", resets)
	}
}
