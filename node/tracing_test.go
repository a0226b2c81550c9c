package node

import (
	"bytes"
	"context"
	"encoding/hex"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"

	otlp "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/node/tracing"
)

// traceCollector receives spans by OTLP over HTTP.
type traceCollector struct {
	mu    sync.Mutex
	spans []*otlp.Span
	raw   []byte
}

func (c *traceCollector) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var data otlp.TracesData
	body, err := io.ReadAll(r.Body)
	if err != nil || r.URL.Path != "/v1/traces" || proto.Unmarshal(body, &data) != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.raw = append(c.raw, body...)
	for _, node := range data.ResourceSpans {
		for _, scope := range node.ScopeSpans {
			c.spans = append(c.spans, scope.Spans...)
		}
	}
}

// find returns an error unless some span of a trace has this path: the names of its ancestors, and its own. An empty
// traceID matches all.
func (c *traceCollector) find(traceID, path string) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	var found []string
	for _, s := range c.spans {
		if strings.HasPrefix(hex.EncodeToString(s.TraceId), traceID) {
			found = append(found, c.path(s))
		}
	}
	slices.Sort(found)
	if !slices.Contains(found, path) {
		return fmt.Errorf("got %q, want %q", slices.Compact(found), path)
	}
	return nil
}

func (c *traceCollector) path(s *otlp.Span) string {
	for _, parent := range c.spans {
		if bytes.Equal(parent.SpanId, s.ParentSpanId) && bytes.Equal(parent.TraceId, s.TraceId) {
			return c.path(parent) + " > " + s.Name
		}
	}
	return s.Name
}

func TestTraces(t *testing.T) {
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
	spans := &traceCollector{}
	endpoint := httptest.NewServer(spans)
	t.Cleanup(endpoint.Close)
	c := newTestCluster(t, 3, Config{Tracing: tracing.Options{Endpoint: endpoint.URL}})
	c.startAll()
	const traceID, secret = "0af7651916cd43dd8448eb211c80319c", "a-secret-key"
	const parent = "00-" + traceID + "-b7ad6b7169203331-01"
	traced := metadata.AppendToOutgoingContext(t.Context(), tracing.ParentHeader, parent)
	var conns []pb.KVClient
	for i := range c.nodes {
		conns = append(conns, pb.NewKVClient(c.dial(i, insecure.NewCredentials())))
	}
	await := func(ctx context.Context, traceID, path string) {
		t.Helper()
		c.eventually("a span", func() error {
			for _, kv := range conns { // one of them leads
				_, _ = kv.Put(ctx, &pb.PutRequest{Key: []byte(secret), Value: []byte(secret)})
			}
			return spans.find(traceID, path)
		})
	}
	await(t.Context(), "", "etcdserverpb.KV/Put > router.write > store.propose")
	await(traced, traceID, "etcdserverpb.KV/Put > router.write > store.propose")
	await(traced, traceID, "etcdserverpb.KV/Put > router.write > router.forward > store.propose")
	c.eventually("the spans of a REST request", func() error {
		c.wantREST("GET status", "", 200, "", tracing.ParentHeader, parent)
		return spans.find(traceID, "cairn.cluster.v1.Cluster/Status > cairn.cluster.v1.Cluster/NodeStatus")
	})

	admin := clusterpb.NewClusterClient(c.dial(0, insecure.NewCredentials()))
	drain := &metapb.Operation{Kind: metapb.OperationKind_OPERATION_KIND_DRAIN, Nodes: []uint64{1}}
	c.eventually("the spans of an operation", func() error {
		// The operation is refused until the ranges have their replicas.
		_, _ = admin.StartOperation(t.Context(), &clusterpb.StartOperationRequest{Operation: drain})
		return spans.find("", "operation drain > running")
	})
	spans.mu.Lock()
	defer spans.mu.Unlock()
	if bytes.Contains(spans.raw, []byte(secret)) {
		t.Error("a span contains a key or a value")
	}
}
