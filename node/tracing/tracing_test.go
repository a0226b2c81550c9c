package tracing

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"
	"time"

	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	collector "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

func TestOffAllocatesNothing(t *testing.T) {
	var off *Tracer
	ctx, op := t.Context(), &metapb.Operation{}
	n := testing.AllocsPerRun(100, func() {
		ctx, root := off.Serve(ctx, "root", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "")
		_, span := Start(ctx, "child")
		span.SetRange(1000)
		span.SetPeer(1000)
		_, _ = span.Parent(), span.TraceID()
		span.End(base.ErrStopped)
		root.End(nil)
		off.Operation(ctx, op, op)
	})
	if n != 0 {
		t.Errorf("got %v allocations, want 0", n)
	}
}

func TestFromEnvironment(t *testing.T) {
	type env = map[string]string
	const all, traces = "OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"
	for _, c := range []struct {
		env        env
		flag, want string
	}{
		{env{}, "", ""},
		{env{all: "http://a/otlp/"}, "", "http://a/otlp/v1/traces"},
		{env{all: "http://a", traces: "http://b/spans"}, "", "http://b/spans"},
		{env{all: "http://a", "OTEL_SDK_DISABLED": "TRUE"}, "", ""},
		{env{traces: "http://a", "OTEL_TRACES_EXPORTER": "none"}, "", ""},
		{env{traces: "http://a"}, "http://b", "http://b"},
	} {
		if got := FromEnvironment(func(name string) string { return c.env[name] }, c.flag); got.Endpoint != c.want {
			t.Errorf("%v, flag %q: got %q, want %q", c.env, c.flag, got.Endpoint, c.want)
		}
	}
	for _, o := range []Options{{Endpoint: "collector:4318"}, {Endpoint: "http://a", Protocol: "http/json"}} {
		if o.Validate() == nil {
			t.Errorf("%+v: got no error, want one", o)
		}
	}
}

// TestNodesShareTheTraceOfAnOperation: the node that ends an operation completes the trace that another one has
// started.
func TestNodesShareTheTraceOfAnOperation(t *testing.T) {
	spans := tracetest.NewInMemoryExporter()
	var old *metapb.Operation
	for i, state := range []metapb.OperationState{
		metapb.OperationState_OPERATION_STATE_RUNNING,
		metapb.OperationState_OPERATION_STATE_PAUSED,
		metapb.OperationState_OPERATION_STATE_CANCELLED,
	} {
		node := &Tracer{provider: sdk.NewTracerProvider(sdk.WithSyncer(spans), sdk.WithIDGenerator(idGenerator{}))}
		op := &metapb.Operation{
			OpId:              7,
			Kind:              metapb.OperationKind_OPERATION_KIND_DRAIN,
			State:             state,
			CreatedUnixMicros: 10,
			ChangedUnixMicros: int64(10 + i),
		}
		node.Operation(t.Context(), old, op)
		old = op
	}
	all := spans.GetSpans()
	var got []string
	for _, s := range all {
		got = append(got, fmt.Sprint(s.Name, " ", s.StartTime.UnixMicro(),
			s.EndTime.UnixMicro(), s.Parent.Equal(all[len(all)-1].SpanContext)))
	}
	if want := []string{
		"running 10 11 true", "paused 11 12 true", "operation drain 10 12 false",
	}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q: name, start, end, and whether the root is the parent", got, want)
	}
}

// grpcCollector passes on the names of spans. The tests of package node use HTTP.
type grpcCollector struct {
	collector.UnimplementedTraceServiceServer
	names chan string
}

func (c *grpcCollector) Export(
	_ context.Context, req *collector.ExportTraceServiceRequest,
) (*collector.ExportTraceServiceResponse, error) {
	select {
	case c.names <- req.ResourceSpans[0].ScopeSpans[0].Spans[0].Name:
	default: // a retry
	}
	return &collector.ExportTraceServiceResponse{}, nil
}

func TestExportByGRPC(t *testing.T) {
	t.Setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "60000")
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server, c := grpc.NewServer(), &grpcCollector{names: make(chan string, 1)}
	collector.RegisterTraceServiceServer(server, c)
	go func() { _ = server.Serve(l) }()
	defer server.Stop()
	tracer, err := New(Options{Endpoint: "http://" + l.Addr().String(), Protocol: protocolGRPC},
		"db1:7400", "1.0.0", slog.Default())
	if err != nil {
		t.Fatal(err)
	}
	defer tracer.Stop()
	_, span := tracer.Serve(t.Context(), "call", "", "")
	span.End(nil)
	if err := tracer.provider.ForceFlush(t.Context()); err != nil || len(c.names) == 0 || <-c.names != "call" {
		t.Errorf("the collector did not get the span: %v", err)
	}
}

func TestStopClosesConnectionToCollector(t *testing.T) {
	closed := make(chan struct{})
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	server.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateClosed {
			close(closed)
		}
	}
	server.Start()
	defer server.Close()
	tracer, err := New(Options{Endpoint: server.URL}, "db1:7400", "1.3.0", slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	_, span := tracer.Serve(t.Context(), "root", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "")
	span.End(nil)
	tracer.Stop()
	select {
	case <-closed:
	case <-time.After(10 * time.Second):
		t.Error("the connection is still open after Stop")
	}
}
