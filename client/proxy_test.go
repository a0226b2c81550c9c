package client

import (
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

// serveFrames speaks HTTP/2 until the connection is closed. It calls answer for each complete request, except for
// the health checks of a Router, which it rejects.
func serveFrames(conn net.Conn, answer func(f *http2.Framer, stream uint32) error) {
	defer conn.Close()
	f := http2.NewFramer(conn, conn)
	f.ReadMetaHeaders = hpack.NewDecoder(4096 /* maxDynamicTableSize */, nil /* emitFunc */)
	isProbe := map[uint32]bool{}
	_, err := io.CopyN(io.Discard, conn, int64(len(http2.ClientPreface)))
	if err == nil {
		err = f.WriteSettings()
	}
	for err == nil {
		var frame http2.Frame
		frame, err = f.ReadFrame()
		switch frame := frame.(type) {
		case *http2.MetaHeadersFrame:
			isProbe[frame.StreamID] = frame.PseudoValue("path") == healthpb.Health_Check_FullMethodName
		case *http2.DataFrame:
			if frame.StreamEnded() && isProbe[frame.StreamID] {
				err = f.WriteRSTStream(frame.StreamID, http2.ErrCodeInternal)
			} else if frame.StreamEnded() {
				err = answer(f, frame.StreamID)
			}
		}
	}
}

// A write is sent again after a GOAWAY that excludes it, but not after REFUSED_STREAM. See dial.NoReplay.
func TestRefusedStreamIsAmbiguous(t *testing.T) {
	const goAways = 2 // gRPC by itself repeats only the first attempt
	for name, write := range map[string]func(*Client) error{
		"put": func(c *Client) error {
			_, err := c.Put(t.Context(), "key", nil /* value */)
			return err
		},
		"routed put": func(c *Client) error {
			_, conn := dialCopies(t, c.cfg.Endpoints...)
			defer conn.Close()
			return putKey(t.Context(), conn)
		},
		"split": func(c *Client) error {
			_, _, err := c.SplitRange(t.Context(), "orders", "key")
			return err
		},
	} {
		for _, excluded := range []int32{0, goAways} {
			var received atomic.Int32
			c := dialFrames(t, func(f *http2.Framer, stream uint32) error {
				if received.Add(1) <= excluded {
					return f.WriteGoAway(0 /* maxStreamID */, http2.ErrCodeNo, nil /* debugData */)
				}
				return f.WriteRSTStream(stream, http2.ErrCodeRefusedStream)
			})
			if err := write(c); !errors.As(err, new(*Ambiguous)) || received.Load() != excluded+1 {
				t.Errorf("%s: got %v after %d requests, want Ambiguous after %d",
					name, err, received.Load(), excluded+1)
			}
		}
	}
}

// dialFrames returns a client whose only endpoint runs serveFrames.
func dialFrames(t *testing.T, answer func(f *http2.Framer, stream uint32) error) *Client {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	c, err := New(Config{Endpoints: []string{listener.Addr().String()}})
	if err != nil {
		t.Fatal(err)
	}
	var servers sync.WaitGroup
	servers.Go(func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			servers.Go(func() { serveFrames(conn, answer) })
		}
	})
	t.Cleanup(func() {
		_ = c.Close()
		_ = listener.Close()
		servers.Wait()
	})
	return c
}
