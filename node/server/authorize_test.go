package server

import (
	"strings"
	"testing"

	"google.golang.org/grpc"
)

func TestServerRefusesUndeclaredMethod(t *testing.T) {
	s := newServer(t, newFakeNode(), Config{})
	defer s.Stop()
	s.Reserve(&grpc.ServiceDesc{ServiceName: "etcdserverpb.Future", Methods: []grpc.MethodDesc{{MethodName: "Dump"}}})
	if err := s.Serve(listen(t)); err == nil || !strings.Contains(err.Error(), "/etcdserverpb.Future/Dump declares no permission") {
		t.Errorf("Serve: got %v, want an error that names the method", err)
	}
}
