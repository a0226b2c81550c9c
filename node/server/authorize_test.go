package server

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/node/security/authz"
)

func TestServerRefusesUndeclaredMethod(t *testing.T) {
	s := newServer(t, newFakeNode(), Config{})
	defer s.Stop()
	s.Reserve(&grpc.ServiceDesc{ServiceName: "etcdserverpb.Future", Methods: []grpc.MethodDesc{{MethodName: "Dump"}}})
	if err := s.Serve(listen(t)); err == nil ||
		!strings.Contains(err.Error(), "/etcdserverpb.Future/Dump declares no permission") {
		t.Errorf("Serve: got %v, want an error that names the method", err)
	}
}

// A large request of a public method is refused before it is buffered and decoded.
func TestPublicRequestsAreNotBuffered(t *testing.T) {
	health := healthpb.NewHealthClient(serveFake(t, newFakeNode()))
	for _, opt := range []grpc.CallOption{grpc.EmptyCallOption{}, grpc.UseCompressor("gzip")} {
		_, err := health.Check(t.Context(),
			&healthpb.HealthCheckRequest{Service: strings.Repeat("x", authz.PublicRequestBytes)}, opt)
		if status.Code(err) != codes.ResourceExhausted {
			t.Errorf("Check with %T: got %v, want ResourceExhausted", opt, err)
		}
		watch, err := health.Watch(t.Context(), &healthpb.HealthCheckRequest{Service: strings.Repeat("x", 1<<20)}, opt)
		if err == nil {
			_, err = watch.Recv()
		}
		if status.Code(err) != codes.ResourceExhausted {
			t.Errorf("Watch with %T: got %v, want ResourceExhausted", opt, err)
		}
		_, err = health.Check(t.Context(), &healthpb.HealthCheckRequest{Service: "x"}, opt)
		if status.Code(err) != codes.NotFound {
			t.Errorf("Check of an unknown service with %T: got %v, want NotFound", opt, err)
		}
	}

	client := dialRaw(t, serveAnonymous(t))
	id := client.call(healthpb.Health_Check_FullMethodName)
	client.must(client.WriteData(id, false, []byte{0, 0, 0x10, 0, 0})) // declares 1 MiB, which never comes
	for answered := false; !answered; {
		frame, err := client.ReadFrame()
		client.must(err)
		answered = frame.Header().StreamID == id
	}

	s := newServer(t, newFakeNode(), Config{})
	defer s.Stop()
	var read int64
	h := s.authorizeHTTP("/public", authz.Public, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		read, _ = io.Copy(io.Discard, r.Body)
	}))
	respond(h, httptest.NewRequest(http.MethodPost, "/public", strings.NewReader(strings.Repeat("x", 1<<20))))
	if read != authz.PublicRequestBytes {
		t.Errorf("the handler has read %d bytes, want %d", read, authz.PublicRequestBytes)
	}
}
