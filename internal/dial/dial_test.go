package dial

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

// breakingConn holds the first write after armed is set. That write fails when fail is closed.
type breakingConn struct {
	net.Conn
	armed *atomic.Bool
	held  chan<- struct{}
	fail  <-chan struct{}
}

func (c breakingConn) Write(p []byte) (int, error) {
	if !c.armed.CompareAndSwap(true, false) {
		return c.Conn.Write(p)
	}
	close(c.held)
	<-c.fail
	_ = c.Close() // only the error of the write matters
	return 0, io.ErrClosedPipe
}

// A caller whose Send has failed calls Recv to learn the reason. If gRPC opened the stream again at that point, the
// caller would wait without end for a server that waits for the next message.
func TestStreamEndsIfItsConnectionBreaksWhileItOpens(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		<-s.Context().Done()
		return nil
	}))
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(listener) }) // until Stop
	defer serving.Wait()
	defer server.Stop()

	var armed atomic.Bool
	held, fail := make(chan struct{}), make(chan struct{})
	conn, err := Direct(listener.Addr().String(),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			c, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
			return breakingConn{Conn: c, armed: &armed, held: held, fail: fail}, err
		}))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	open := func() grpc.ClientStream {
		s, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/test/Stream")
		if err != nil {
			t.Fatal(err)
		}
		return s
	}

	open() // establishes the connection
	armed.Store(true)
	open() // causes a write
	<-held
	stream := open() // its headers wait behind that write
	close(fail)
	conn.WaitForStateChange(ctx, connectivity.Ready)
	for err == nil {
		err = stream.SendMsg(&emptypb.Empty{})
	}
	if !errors.Is(err, io.EOF) {
		t.Fatalf("Send: got %v, want io.EOF", err)
	}
	err = stream.RecvMsg(&emptypb.Empty{})
	if status.Code(err) != codes.Unavailable {
		t.Errorf("Recv: got %v, want the failure of the connection", err)
	}
}
