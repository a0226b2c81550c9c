package front

import (
	"bytes"
	"context"
	"io"
	"math"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/status"
)

var bidi = &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}

// TestConcurrentCallsGetTheirOwnAnswers mixes all kinds of calls on one connection, with sizes around those of frames and windows.
func TestConcurrentCallsGetTheirOwnAnswers(t *testing.T) {
	f := newFixture(t, Config{})
	f.direct = func(c Call, m *message) Pending {
		go c.Wake()
		return pending{resp: m}
	}
	cc := f.dial()
	var clients sync.WaitGroup
	for i := range 16 {
		clients.Go(func() {
			stream, err := cc.NewStream(t.Context(), bidi, streamMethod)
			if err != nil {
				t.Error(err)
				return
			}
			for _, size := range []int{0, 1, 300, frameBytes - i, initialWindow - i, 300_000, 7} {
				want, echoed := strings.Repeat(strconv.FormatInt(int64(i), 16), size), &message{}
				for _, method := range []string{directMethod, unaryMethod} {
					if got, err := invoke(t.Context(), cc, method, want); err != nil || got != want {
						t.Errorf("%s: got %d bytes, %v; want the %d of the request", method, len(got), err, size)
					}
				}
				_ = stream.SendMsg(text(want)) // RecvMsg has the error
				if err := stream.RecvMsg(echoed); err != nil || string(echoed.Value) != want {
					t.Errorf("stream: got %d bytes, %v; want the %d of the request", len(echoed.Value), err, size)
				}
			}
		})
	}
	clients.Wait()
}

func TestMessageLimit(t *testing.T) {
	cc := newFixture(t, Config{MaxMessageBytes: 1000}).dial()
	for _, method := range []string{directMethod, unaryMethod} {
		for _, opt := range []grpc.CallOption{grpc.EmptyCallOption{}, grpc.UseCompressor(gzip.Name)} {
			for size, want := range map[int]codes.Code{997: codes.OK, 998: codes.ResourceExhausted, 1 << 20: codes.ResourceExhausted} {
				if _, err := invoke(t.Context(), cc, method, strings.Repeat("x", size), opt); status.Code(err) != want {
					t.Errorf("%s with %d bytes and %T: got %v, want %s", method, size, opt, err, want)
				}
			}
		}
	}
}

// TestStreamsBlockTheirSenders: a stream that is not read stops its sender, in both directions, and no other call.
func TestStreamsBlockTheirSenders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, Config{})
		var sent [2]atomic.Int64
		flood := func(send func(any) error, n *atomic.Int64) {
			for n.Load() < 1000 && send(text(strings.Repeat("x", 10_000))) == nil {
				n.Add(1)
			}
		}
		f.stream = func(ss grpc.ServerStream) error {
			flood(ss.SendMsg, &sent[0])
			return nil
		}
		cc := f.dial()
		stream, err := cc.NewStream(t.Context(), bidi, streamMethod)
		if err != nil {
			t.Fatal(err)
		}
		go flood(stream.SendMsg, &sent[1])
		synctest.Wait()
		if server, client := sent[0].Load(), sent[1].Load(); min(server, client) == 0 || max(server, client) > 100 {
			t.Errorf("the server sent %d messages and the client %d, want a few windows of each", server, client)
		}
		if _, err := invoke(t.Context(), cc, directMethod, "x"); err != nil {
			t.Error(err)
		}
	})
}

// TestClientThatDoesNotRead: its calls stop at the limit of the backlog, its requests too, and other clients continue. When it reads, it gets all answers.
func TestClientThatDoesNotRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const calls, requestBytes, responseBytes = 3000, 16_000, 1 << 20
		f, large := newFixture(t, Config{MaxStreams: 2 * calls}), text(strings.Repeat("x", responseBytes))
		f.direct = func(c Call, _ *message) Pending {
			c.Wake()
			return pending{resp: large}
		}
		c := f.dialRaw()
		for i := range uint32(calls) {
			c.call(2*i+1, directMethod, requestBytes)
			synctest.Wait()
		}
		if got, want := f.calls.Load(), int64(backlogBytes/responseBytes+1); got > want {
			t.Errorf("%d calls were answered, want at most %d", got, want)
		}
		if _, err := invoke(t.Context(), f.dial(), unaryMethod, "x"); err != nil {
			t.Errorf("another client: %v", err)
		}
		c.listen()
		_ = c.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: math.MaxInt32})
		_ = c.WriteWindowUpdate(0, math.MaxInt32-initialWindow)
		synctest.Wait()
		served := int(f.calls.Load()) - 1
		if most := backlogBytes/requestBytes + 2*backlogBytes/responseBytes; served > most {
			t.Errorf("%d requests were kept, want at most %d", served, most)
		}
		c.want(t, seen{ended: served, refused: calls - served})
	})
}

// TestRapidReset: a cancelled call counts until its handler returns.
func TestRapidReset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, release := newFixture(t, Config{MaxStreams: 10}), make(chan struct{})
		f.stream = func(grpc.ServerStream) error {
			<-release
			return nil
		}
		c := f.dialRaw().listen()
		for id := uint32(1); id < 200; id += 2 {
			c.open(id, streamMethod)
			_ = c.WriteRSTStream(id, http2.ErrCodeCancel)
		}
		c.want(t, seen{refused: 90})
		close(release)
		synctest.Wait()
		c.call(201, directMethod, 1)
		c.want(t, seen{refused: 90, ended: 1})
	})
}

func TestFloodsEndTheConnection(t *testing.T) {
	for name, flood := range map[string]func(c *rawClient, i int) error{
		"pings": func(c *rawClient, _ int) error { return c.WritePing(false, [8]byte{}) },
		"empty continuations": func(c *rawClient, i int) error {
			if i == 0 {
				return c.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte{0x83}})
			}
			return c.WriteContinuation(1, false, nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newFixture(t, Config{}).dialRaw().listen()
				for i := 0; i < 10_000 && flood(c, i) == nil; i++ {
				}
				time.Sleep(2 * lingerTimeout)
				c.want(t, seen{goAways: 1, goAway: http2.ErrCodeEnhanceYourCalm, closed: true})
			})
		})
	}
}

// TestUnreadAcknowledgementsStopTheReader: each SETTINGS frame needs an answer, which must not pile up.
func TestUnreadAcknowledgementsStopTheReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const most = 4 * unsentBytes / frameHeaderBytes
		c := newFixture(t, Config{}).dialRaw()
		var sent atomic.Int64
		go func() {
			for sent.Add(1) < most && c.WriteSettings() == nil {
			}
		}()
		if synctest.Wait(); sent.Load() >= most {
			t.Errorf("the server has read %d frames, want fewer", sent.Load())
		}
	})
}

func TestKeepAlive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFixture(t, Config{KeepAlive: time.Hour, KeepAliveTimeout: time.Minute}).dialRaw().listen()
		time.Sleep(time.Hour + time.Second)
		c.want(t, seen{pings: 1})
		_ = c.WritePing(true, keepAlivePing)
		time.Sleep(time.Hour + time.Second)
		c.want(t, seen{pings: 2})
		time.Sleep(time.Minute)
		c.want(t, seen{pings: 2, closed: true})
	})
}

// TestDrainServesCallsOnTheirWay: a call that the client sent before it saw the GOAWAY is answered, and one after the second GOAWAY is not started.
func TestDrainServesCallsOnTheirWay(t *testing.T) {
	for _, cause := range []string{"stop", "age"} {
		t.Run(cause, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, release := newFixture(t, Config{ConnectionAge: 10 * time.Second}), make(chan struct{})
				f.unary = func(_ context.Context, m *message) (any, error) {
					<-release
					return m, nil
				}
				c := f.dialRaw().listen()
				if synctest.Wait(); cause == "stop" {
					go f.GracefulStop()
				} else {
					time.Sleep(11 * time.Second)
				}
				c.want(t, seen{goAways: 1, pings: 1})
				c.call(1, unaryMethod, 1)
				_ = c.WritePing(true, drainPing)
				c.call(3, directMethod, 1)
				c.want(t, seen{goAways: 2, pings: 1})
				close(release)
				time.Sleep(2 * lingerTimeout)
				c.want(t, seen{goAways: 2, pings: 1, ended: 1, closed: true})
			})
		})
	}
}

// FuzzConnection sends arbitrary bytes. The server must send only valid frames, and end all handlers and forget all bytes with the connection.
func FuzzConnection(f *testing.F) {
	for _, write := range []func(*script){
		func(s *script) { s.call(1, directMethod, 3); s.call(3, unaryMethod, 3); s.call(5, streamMethod, 3) },
		func(s *script) {
			s.open(1, directMethod, "grpc-timeout", "1S", "a-bin", "AA")
			_ = s.WriteRSTStream(1, 0)
		},
		func(s *script) {
			s.open(1, streamMethod, "grpc-encoding", "gzip", "content-length", "6")
			_ = s.WriteDataPadded(1, true, []byte{1, 0, 0, 0, 1, 0}, []byte{0})
		},
		func(s *script) {
			_ = s.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 2}, http2.Setting{ID: http2.SettingHeaderTableSize})
			s.call(1, directMethod, 9)
			s.open(3, "/", "content-type", "text/html")
			_, _, _ = s.WriteData(3, true, nil), s.WriteWindowUpdate(1, 3), s.WritePing(false, [8]byte{})
		},
	} {
		var b bytes.Buffer
		write(newScript(&b, nil))
		f.Add(b.Bytes()[len(http2.ClientPreface):], uint8(40))
	}
	f.Fuzz(func(t *testing.T, frames []byte, piece uint8) {
		synctest.Test(t, func(t *testing.T) { fuzzConnection(t, frames, int(piece)+1) })
	})
}

func fuzzConnection(t *testing.T, frames []byte, piece int) {
	f := newFixture(t, Config{MaxStreams: 4, MaxHeaderBytes: 1000, MaxMessageBytes: 1000})
	socket, err := f.listener.Dial()
	if err != nil {
		t.Fatal(err)
	}
	var c *conn
	synctest.Wait()
	f.unlessStopped(func() {
		for c = range f.conns {
		}
	})
	go func() {
		for answers := http2.NewFramer(nil, socket); ; {
			if _, err := answers.ReadFrame(); err != nil {
				if _, malformed := violationOf(err); malformed != "" {
					t.Errorf("the server has sent an invalid frame: %v", err)
				}
				return
			}
		}
	}()
	_, _ = io.WriteString(socket, http2.ClientPreface)
	for ; len(frames) > 0; frames = frames[min(piece, len(frames)):] {
		_, _ = socket.Write(frames[:min(piece, len(frames))]) // fails if the server has closed
		time.Sleep(sweepInterval / 2)
	}
	_ = socket.Close()
	f.GracefulStop()
	if c.direct != 0 || c.backlog != 0 || c.received != 0 || c.turns.Len() != 0 {
		t.Errorf("left over: %d direct calls, %d bytes of responses, %d of requests, %d turns", c.direct, c.backlog, c.received, c.turns.Len())
	}
}
