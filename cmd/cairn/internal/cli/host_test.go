package cli

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/membership"
)

func TestHostAcceptsRelativeStore(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, dir := range []string{"store", "db1", "db1:7400"} {
		if err := os.Mkdir(dir, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	for _, dir := range []string{"store", "db1:7400"} {
		if err := os.WriteFile(filepath.Join(dir, node.AdminSocket), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for address, want := range map[string]bool{
		"/var/lib/cairn":  true,
		"./data":          true,
		"data/cairn":      true,
		"store":           true,
		"db1":             false, // a host without its port
		"db1:7400":        false,
		"http://db1:7400": false,
		"":                false,
	} {
		if got := (&Host{Address: address}).IsStore(); got != want {
			t.Errorf("--host %q is a store: got %v, want %v", address, got, want)
		}
	}
}

// statusNode answers Status with an empty response.
type statusNode struct {
	clusterpb.UnimplementedClusterServer
}

func (statusNode) Status(context.Context, *clusterpb.StatusRequest) (*clusterpb.StatusResponse, error) {
	return &clusterpb.StatusResponse{}, nil
}

func serveStatus(t *testing.T) (address string) {
	l, err := net.Listen("tcp", freeport.Address(t))
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer()
	clusterpb.RegisterClusterServer(s, statusNode{})
	go func() { _ = s.Serve(l) }() // returns when the server stops
	t.Cleanup(s.Stop)
	return l.Addr().String()
}

func TestCommandsNamePausedNode(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0") // only the kernel accepts connections, as for a paused process
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = l.Close() }()
	h := &Host{Address: l.Addr().String()}
	got := h.Explain("status", &NoResponseError{status.Error(codes.Unavailable, "error reading server preface")})
	if want := "overloaded or paused"; !strings.Contains(got.Error(), want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// TestCommandsWaitForStartingNode checks a command that runs right after cairn start, before the node listens.
func TestCommandsWaitForStartingNode(t *testing.T) {
	address := serveStatus(t)
	var tries atomic.Int32
	conn, err := membership.DialWith(address, grpc.WithConnectParams(connectParams()),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			if tries.Add(1) <= 3 {
				return nil, syscall.ECONNREFUSED
			}
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		}))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	(&Host{connectWait: time.Minute}).awaitConnection(conn)
	if _, err := clusterpb.NewClusterClient(conn).Status(t.Context(), &clusterpb.StatusRequest{}); err != nil ||
		tries.Load() != 4 {
		t.Errorf("got %v after %d connection attempts, want success after 4", err, tries.Load())
	}
}
