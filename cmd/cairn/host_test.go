package main

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"testing"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/node"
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
		if got := (&hostFlag{address: address}).isStore(); got != want {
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
