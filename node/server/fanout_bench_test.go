package server

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"syscall"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node/watch"
)

// BenchmarkFanOut sends one event to each of a thousand watches, on some connections. The reported CPU time includes
// that of the clients, which discard what they receive.
func BenchmarkFanOut(b *testing.B) {
	const watches = 1000
	for _, conns := range []int{1, 10, watches} {
		b.Run(fmt.Sprintf("conns=%d", conns), func(b *testing.B) {
			opened, sent := make(chan watch.Sink, conns), make(chan struct{}, conns)
			n := newFakeNode()
			n.open = func(sink watch.Sink) watch.Stream {
				opened <- sink
				return benchStream{sent}
			}
			l := listen(b)
			connect(b, newServer(b, n, Config{}), l)
			var streams []watch.Sink
			for range conns {
				readAll(b, l.Addr().String())
				streams = append(streams, <-opened)
			}
			outs := make([]watchhub.Out, watches/conns)
			b.ReportAllocs()
			before := cpuTime(b)
			for b.Loop() {
				events := []*watchhub.Event{{Key: []byte("k"), Revision: 1, Wire: make([]byte, 150)}}
				for i := range outs {
					outs[i] = watchhub.Out{Kind: watchhub.Events, Watch: int64(i), Revision: 1, Events: events}
				}
				outs[len(outs)-1].Bytes = watch.WatchSentBytes // makes the server call Sent after the last event
				for _, s := range streams {
					s.Outs(outs)
				}
				for range streams {
					<-sent
				}
			}
			b.ReportMetric(float64(cpuTime(b)-before)/float64(b.N*watches), "cpu-ns/event")
		})
	}
}

// benchStream reports when the server has sent its output.
type benchStream struct{ sent chan<- struct{} }

func (benchStream) Create(int64, watchhub.Spec) {}
func (benchStream) Cancel(int64)                {}
func (benchStream) Progress()                   {}
func (s benchStream) Sent(int)                  { s.sent <- struct{}{} }
func (benchStream) Close()                      {}

// cpuTime returns the CPU time of this process in nanoseconds.
func cpuTime(b *testing.B) int64 {
	b.Helper()
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return u.Utime.Nano() + u.Stime.Nano()
}

// readAll opens a watch stream on a new connection, and discards what it receives.
func readAll(b *testing.B, address string) {
	b.Helper()
	conn, err := net.Dial("tcp", address)
	if err != nil {
		b.Fatal(err)
	}
	var headers, request bytes.Buffer
	enc := hpack.NewEncoder(&headers)
	for _, f := range [][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":path", pb.Watch_Watch_FullMethodName}, {":authority", address},
		{"content-type", "application/grpc"}, {"te", "trailers"},
	} {
		if err := enc.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]}); err != nil {
			b.Fatal(err)
		}
	}
	const window = 1<<31 - 1 - 1<<16 // larger than all output
	request.WriteString(http2.ClientPreface)
	fr := http2.NewFramer(&request, nil)
	for _, err := range []error{
		fr.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: window}),
		fr.WriteWindowUpdate(0, window),
		fr.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: headers.Bytes(), EndHeaders: true}),
	} {
		if err != nil {
			b.Fatal(err)
		}
	}
	if _, err := conn.Write(request.Bytes()); err != nil {
		b.Fatal(err)
	}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_, _ = io.Copy(io.Discard, conn) // until it is closed
	}()
	b.Cleanup(func() { _ = conn.Close(); <-ended })
}
