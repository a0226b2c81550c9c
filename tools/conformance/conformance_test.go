// Package conformance runs the test suites of HTTP/2 and gRPC against node/front. It is a module of its own, so that Cairn does not depend on them.
package conformance

import (
	"context"
	"flag"
	"net"
	"testing"
	"time"

	"github.com/summerwind/h2spec"
	"github.com/summerwind/h2spec/config"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/interop"
	testpb "google.golang.org/grpc/interop/grpc_testing"

	"github.com/cairndb/cairn/node/front"
)

var grpcGo = flag.Bool("grpc-go", false, "test grpc-go's server instead, for comparison")

type server interface {
	grpc.ServiceRegistrar
	Serve(net.Listener) error
	Stop()
}

// serve starts gRPC's test service. If direct is set, its unary methods are direct.
func serve(t *testing.T, direct bool) *net.TCPAddr {
	const streams = 100 // h2spec exceeds the limit
	f, err := front.NewServer(front.Config{MaxStreams: streams})
	if err != nil {
		t.Fatal(err)
	}
	s, service := server(f), interop.NewTestServer()
	if *grpcGo {
		s, direct = grpc.NewServer(grpc.MaxConcurrentStreams(streams)), false
	}
	testpb.RegisterTestServiceServer(s, service)
	if direct {
		f.RegisterDirect(testpb.TestService_EmptyCall_FullMethodName, directly(service.EmptyCall))
		f.RegisterDirect(testpb.TestService_UnaryCall_FullMethodName, directly(service.UnaryCall))
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
	return l.Addr().(*net.TCPAddr)
}

func directly[Req, Resp any](handle func(context.Context, *Req) (*Resp, error)) front.DirectHandler {
	return func(c front.Call) (front.Pending, error) {
		req := new(Req)
		if err := c.Decode(req); err != nil {
			return nil, err
		}
		resp, err := handle(c.Context(), req)
		c.Wake()
		return outcome{resp, err}, nil
	}
}

type outcome struct {
	resp any
	err  error
}

func (o outcome) Poll() (any, bool)                 { return o.resp, o.err == nil }
func (o outcome) Wait(context.Context) (any, error) { return o.resp, o.err }

func TestH2spec(t *testing.T) {
	addr := serve(t, true)
	ok, err := h2spec.Run(&config.Config{Host: addr.IP.String(), Port: addr.Port, Path: "/", Timeout: 2 * time.Second, MaxHeaderLen: 4000, Strict: true})
	if !ok || err != nil {
		t.Errorf("h2spec has failed (error: %v): see its report above", err)
	}
}

// TestInterop runs the cases that need neither Google's credentials nor a load balancer. A case that fails ends the process.
func TestInterop(t *testing.T) {
	for _, direct := range []bool{false, true} {
		for _, opt := range []grpc.CallOption{grpc.EmptyCallOption{}, grpc.UseCompressor(gzip.Name)} {
			cc, err := grpc.NewClient(serve(t, direct).String(), grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDefaultCallOptions(opt))
			if err != nil {
				t.Fatal(err)
			}
			for _, run := range []func(context.Context, testpb.TestServiceClient, ...grpc.CallOption){
				interop.DoEmptyUnaryCall, interop.DoLargeUnaryCall, interop.DoClientStreaming, interop.DoServerStreaming, interop.DoPingPong,
				interop.DoEmptyStream, interop.DoTimeoutOnSleepingServer, interop.DoCancelAfterBegin, interop.DoCancelAfterFirstResponse,
				interop.DoCustomMetadata, interop.DoStatusCodeAndMessage, interop.DoSpecialStatusMessage,
			} {
				run(t.Context(), testpb.NewTestServiceClient(cc))
			}
			interop.DoUnimplementedService(t.Context(), testpb.NewUnimplementedServiceClient(cc))
			interop.DoUnimplementedMethod(t.Context(), cc)
			_ = cc.Close()
		}
	}
}
