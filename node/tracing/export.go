package tracing

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/sdk/resource"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	otlp "go.opentelemetry.io/proto/otlp/trace/v1"

	"github.com/cairndb/cairn/internal/base"
)

// The protocols of OTLP, and the standard URL path for traces over HTTP.
const (
	protocolHTTP = "http/protobuf"
	protocolGRPC = "grpc"
	tracesPath   = "/v1/traces"
)

// Options selects the collector. The SDK reads all else from the standard OTEL_* variables: headers, certificates,
// sampler, batches and resource.
type Options struct {
	// Endpoint is the URL of the collector. If the URL has no path, tracesPath is added. An empty Endpoint turns
	// tracing off.
	Endpoint string
	// Protocol is http/protobuf (the default) or grpc.
	Protocol string
}

// FromEnvironment returns the options that the standard variables select. If endpoint is not empty, it overrides the
// endpoint of the variables.
func FromEnvironment(getenv func(string) string, endpoint string) Options {
	if endpoint == "" && !strings.EqualFold(getenv("OTEL_SDK_DISABLED"), "true") &&
		getenv("OTEL_TRACES_EXPORTER") != "none" {
		endpoint = getenv("OTEL_EXPORTER_OTLP_ENDPOINT")
		if endpoint != "" {
			endpoint = strings.TrimSuffix(endpoint, "/") + tracesPath
		}
		endpoint = cmp.Or(getenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"), endpoint)
	}
	return Options{
		endpoint,
		cmp.Or(getenv("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL"), getenv("OTEL_EXPORTER_OTLP_PROTOCOL")),
	}
}

// Validate returns all problems, joined.
func (o Options) Validate() error {
	if o.Endpoint == "" {
		return nil
	}
	var errs []error
	if u, err := url.Parse(o.Endpoint); err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" {
		// Omit the value: it may hold a password, and url.URL.Redacted does not find that in a malformed URL.
		errs = append(errs, base.Settings{"otlp-endpoint"}.Errorf("invalid OTLP endpoint: "+
			"set {otlp-endpoint} or OTEL_EXPORTER_OTLP_ENDPOINT to a URL such as http://collector:4318"))
	}
	if o.Protocol != "" && o.Protocol != protocolHTTP && o.Protocol != protocolGRPC {
		errs = append(errs, fmt.Errorf("unsupported OTLP protocol %q: set OTEL_EXPORTER_OTLP_PROTOCOL to %s or %s",
			o.Protocol, protocolHTTP, protocolGRPC))
	}
	return errors.Join(errs...)
}

// New returns a tracer for the node at address, or nil if tracing is off. o must be valid. Spans are exported in the
// background, and dropped if the collector does not keep up.
func New(o Options, address, version string, log *slog.Logger) (*Tracer, error) {
	if o.Endpoint == "" {
		return nil, nil
	}
	if u, err := url.Parse(o.Endpoint); err == nil && strings.Trim(u.Path, "/") == "" {
		o.Endpoint = u.JoinPath(tracesPath).String()
	}
	node, err := resource.Merge(resource.NewSchemaless(attribute.String("service.name", "cairn"),
		attribute.String("service.version", version),
		attribute.String("service.instance.id", address)), resource.Environment())
	if err != nil {
		return nil, err
	}
	var client otlptrace.Client = newClosingClient(o.Endpoint)
	if o.Protocol == protocolGRPC {
		client = otlptracegrpc.NewClient(otlptracegrpc.WithEndpointURL(o.Endpoint))
	}
	exporter, err := otlptrace.New(context.Background(), client)
	if err != nil {
		return nil, fmt.Errorf("cannot create the OTLP exporter: %w", err)
	}
	logged := &loggingExporter{SpanExporter: exporter, log: log}
	return &Tracer{
		sdk.NewTracerProvider(sdk.WithBatcher(logged), sdk.WithResource(node), sdk.WithIDGenerator(idGenerator{})),
		logged,
	}, nil
}

// Stop exports the spans that have ended, for at most flushTimeout.
func (t *Tracer) Stop() {
	if t == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), flushTimeout)
	defer cancel()
	_ = t.provider.Shutdown(ctx) // after an error, the remaining spans are lost
	_ = t.exporter.Shutdown(ctx) // aborts an export that is still retrying
}

// closingClient closes its connections when it stops. The OTLP client for HTTP leaves each connection open for 90
// seconds, with two goroutines.
type closingClient struct {
	otlptrace.Client
	httpClient *http.Client             // nil with TLS, because only the library's client reads the OTEL_* certificates
	conn       atomic.Pointer[net.Conn] // connection of the last export; exports do not overlap
}

// exportTimeout is the library's default limit of an export.
const exportTimeout = 10 * time.Second

func newClosingClient(endpoint string) *closingClient {
	c := &closingClient{}
	// Setting a proxy, even the default one, makes the library create its own connection pool instead of sharing the
	// process's.
	transport := otlptracehttp.WithProxy(http.ProxyFromEnvironment)
	if strings.HasPrefix(endpoint, "http:") {
		c.httpClient = &http.Client{
			Transport: &http.Transport{Proxy: http.ProxyFromEnvironment},
			Timeout:   exportTimeout,
		}
		transport = otlptracehttp.WithHTTPClient(c.httpClient)
	}
	c.Client = otlptracehttp.NewClient(otlptracehttp.WithEndpointURL(endpoint), transport)
	return c
}

// UploadTraces implements otlptrace.Client.
func (c *closingClient) UploadTraces(ctx context.Context, spans []*otlp.ResourceSpans) error {
	trace := &httptrace.ClientTrace{GotConn: func(got httptrace.GotConnInfo) { c.conn.Store(&got.Conn) }}
	return c.Client.UploadTraces(httptrace.WithClientTrace(ctx, trace), spans)
}

// Stop implements otlptrace.Client.
func (c *closingClient) Stop(ctx context.Context) error {
	err := c.Client.Stop(ctx)
	if c.httpClient != nil { // an export that has timed out may have left another connection
		c.httpClient.CloseIdleConnections()
	}
	if conn := c.conn.Load(); conn != nil {
		_ = (*conn).Close() // the collector may have closed it
	}
	return err
}

// loggingExporter logs the first of consecutive failures. The SDK would print each to the standard error, outside of
// the node's log.
type loggingExporter struct {
	sdk.SpanExporter
	log     *slog.Logger
	failing atomic.Bool
}

// ExportSpans implements sdk.SpanExporter.
func (e *loggingExporter) ExportSpans(ctx context.Context, spans []sdk.ReadOnlySpan) error {
	err := e.SpanExporter.ExportSpans(ctx, spans)
	if wasFailing := e.failing.Swap(err != nil); err != nil && !wasFailing {
		e.log.Warn("cannot export traces; dropping them until the collector answers", "error", err)
	}
	return nil
}
