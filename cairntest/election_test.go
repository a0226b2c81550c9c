package cairntest_test

import (
	"context"
	"fmt"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/cairntest"
	"github.com/cairndb/cairn/client"
)

// TestCampaignSucceedsExactlyIfSessionLeads injects a fault before each request of a Campaign in turn.
func TestCampaignSucceedsExactlyIfSessionLeads(t *testing.T) {
	ctx := testContext(t)
	cluster := cairntest.Start(t, 1)
	direct := cluster.Client()
	var (
		countdown int // requests until the fault
		fault     func() error
	)
	c, err := client.New(client.Config{
		Endpoints: cluster.Endpoints(),
		DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(
			func(
				ctx context.Context,
				method string,
				req, reply any,
				cc *grpc.ClientConn,
				next grpc.UnaryInvoker,
				opts ...grpc.CallOption,
			) error {
				countdown--
				if countdown == 0 {
					if err := fault(); err != nil {
						return err
					}
				}
				return next(ctx, method, req, reply, cc, opts...)
			})},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	s := mustSession(t, ctx, c)
	for kind, inject := range map[string]func(key string) error{
		"refusal":  func(string) error { return status.Error(codes.PermissionDenied, "injected") },
		"deletion": func(key string) error { _, err := direct.Delete(ctx, key); return err },
	} {
		for n, injected := 1, true; injected; n++ {
			name := fmt.Sprintf("%s-at-request-%d", kind, n)
			key := fmt.Sprintf("%s/%x", name, s.Lease().ID)
			// So that Campaign must change the value.
			if _, err := direct.PutLeased(ctx, key, []byte("old"), s.Lease().ID); err != nil {
				t.Fatal(err)
			}
			countdown, fault = n, func() error { return inject(key) }
			token, failure := s.Election(name).Campaign(ctx, []byte("new"))
			injected = countdown <= 0
			leader, found, err := direct.Leader(ctx, name)
			if err != nil {
				t.Fatal(err)
			}
			if found != (failure == nil) || !injected && !found {
				t.Errorf("%s: Campaign returned %v, and the session leads: %t", name, failure, found)
			} else if found && (leader.CreateRevision != token || string(leader.Value) != "new") {
				t.Errorf("%s: got leader %+v, want token %d and value new", name, leader, token)
			}
		}
	}
}
