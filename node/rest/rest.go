// Package rest serves Cairn's administrative API as JSON over HTTP, with its OpenAPI description and a page of
// documentation.
//
// Each request becomes a gRPC call to the node, so permissions, limits and the audit log apply as for any other client.
// No code is generated: the routes are those of the OpenAPI description, and messages are converted by their
// descriptors. To add a route, edit api/rest.yaml and run make generate.
package rest

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"github.com/grpc-ecosystem/grpc-gateway/v2/utilities"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/cairndb/cairn/api/clusterpb"
)

// Paths of the API, and of its documentation.
const (
	Prefix      = "/api/v1/"
	DocsPath    = Prefix + "docs"
	OpenAPIPath = Prefix + "openapi.json"
)

// Route is the HTTP method and path of an RPC.
type Route struct {
	Method string
	Path   string // with fields of the request in braces
	RPC    protoreflect.MethodDescriptor
}

// FullMethod returns the name of the RPC in gRPC's form.
func (r Route) FullMethod() string {
	return fmt.Sprintf("/%s/%s", r.RPC.Parent().FullName(), r.RPC.Name())
}

// NewHandler returns the handler of all routes. It calls conn with the context of each request.
func NewHandler(conn grpc.ClientConnInterface) (http.Handler, error) {
	routes, err := Routes()
	if err != nil {
		return nil, err
	}
	mux := http.NewServeMux()
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		WriteError(w, Error(codes.NotFound, "there is no route "+r.URL.Path, seeDocs))
	})
	encoders := make(chan struct{}, largeEventsAtOnce)
	resources := make(map[string]resource)
	for _, route := range routes {
		if resources[route.Path] == nil {
			resources[route.Path] = resource{}
			mux.Handle(route.Path, resources[route.Path])
		}
		resources[route.Path][route.Method] = &endpoint{route, conn, encoders}
	}
	return mux, nil
}

// resource holds the endpoints of a path by HTTP method.
type resource map[string]*endpoint

// ServeHTTP implements http.Handler.
func (res resource) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	e := res[r.Method]
	if e == nil {
		allowed := strings.Join(slices.Sorted(maps.Keys(res)), ", ")
		w.Header().Set("Allow", allowed)
		writeError(w, http.StatusMethodNotAllowed,
			Error(codes.Unimplemented, r.URL.Path+" does not support "+r.Method, "use "+allowed))
	} else if err := e.serve(w, r); err != nil {
		WriteError(w, err)
	}
}

// endpoint serves one route.
type endpoint struct {
	Route
	conn     grpc.ClientConnInterface
	encoders chan struct{} // has an element for each large event that any endpoint is encoding
}

// serve answers a request. If it returns an error, it has written nothing.
func (e *endpoint) serve(w http.ResponseWriter, r *http.Request) error {
	req := newMessage(e.RPC.Input())
	if err := e.decode(r, req); err != nil {
		return Error(codes.InvalidArgument, err.Error(), fmt.Sprintf("see the fields at %s#%s", DocsPath, e.id()))
	}
	ctx, cancel := context.WithCancel(forwardHeaders(r))
	defer cancel()
	if routes, ok := req.(*clusterpb.WatchRoutesRequest); ok {
		routes.Cursor = cmp.Or(r.Header.Get("Last-Event-ID"), routes.Cursor) // an EventSource repeats its first URL
	}
	switch {
	case e.RPC.IsStreamingServer():
		return e.stream(ctx, w, req)
	case e.FullMethod() == clusterpb.Cluster_ListEvents_FullMethodName &&
		strings.Contains(r.Header.Get("Accept"), eventStream):
		return e.followEvents(ctx, w, req.(*clusterpb.ListEventsRequest), r.Header.Get("Last-Event-ID"))
	}
	resp := newMessage(e.RPC.Output())
	if err := e.call(ctx, req, resp); err != nil {
		return err
	}
	body, err := encode(resp)
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/json")
	_, _ = w.Write(append(body, '\n')) // fails if the client is gone
	return nil
}

func newMessage(d protoreflect.MessageDescriptor) proto.Message {
	// The lookup cannot fail, because generated code registers descriptors and types together.
	t, _ := protoregistry.GlobalTypes.FindMessageByName(d.FullName())
	return t.New().Interface()
}

// decode fills req from the body, then the query, then the path. It refuses unknown fields, because a misspelled
// dry_run must not make a change.
func (e *endpoint) decode(r *http.Request, req proto.Message) error {
	body, err := io.ReadAll(r.Body) // the HTTP server limits its size
	if err == nil && len(bytes.TrimSpace(body)) > 0 {
		err = protojson.Unmarshal(body, req)
	}
	if err != nil {
		return fmt.Errorf("invalid body: %w", err)
	}
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return fmt.Errorf("invalid query: %w", err)
	}
	for name := range query {
		if !hasField(e.RPC.Input(), name) {
			return fmt.Errorf("unknown parameter %q", name)
		}
	}
	for segment := range strings.SplitSeq(e.Path, "/") {
		if name := strings.Trim(segment, "{}"); name != segment {
			query.Set(name, r.PathValue(name))
		}
	}
	return runtime.PopulateQueryParameters(req, query, utilities.NewDoubleArray(nil))
}

// hasField reports whether a message has the field that a parameter names, such as filter.group or after[1].
func hasField(message protoreflect.MessageDescriptor, parameter string) bool {
	path, _, hasKey := strings.Cut(parameter, "[")
	isMap := false
	for name := range strings.SplitSeq(path, ".") {
		if message == nil {
			return false
		}
		field := message.Fields().ByName(protoreflect.Name(name))
		if field == nil {
			return false
		}
		message, isMap = field.Message(), field.IsMap()
		if isMap {
			message = nil
		}
	}
	return isMap == hasKey
}

// forwardHeaders returns the context for the calls of a request, with its token and its trace.
func forwardHeaders(r *http.Request) context.Context {
	ctx := r.Context()
	for _, name := range []string{"authorization", "traceparent", "tracestate"} {
		if value := r.Header.Get(name); value != "" {
			ctx = metadata.AppendToOutgoingContext(ctx, name, value)
		}
	}
	return ctx
}

func (e *endpoint) call(ctx context.Context, req, resp proto.Message) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return e.conn.Invoke(ctx, e.FullMethod(), req, resp)
}

// encode returns a message as one line of JSON. Zero values are present, so that "safe": false can be told from a
// misspelled field.
func encode(m proto.Message) ([]byte, error) {
	raw, err := protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}.Marshal(m)
	if err != nil {
		return nil, err
	}
	var line bytes.Buffer
	err = json.Compact(&line, raw) // protojson adds spaces at random
	return line.Bytes(), err
}
