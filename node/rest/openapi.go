package rest

import (
	"cmp"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/cairndb/cairn/api/clusterpb"
	_ "github.com/cairndb/cairn/api/clusterpb" // registers its descriptors, like the other services of api/rest.yaml
)

var (
	//go:embed openapi.swagger.json
	generated []byte
	// additions is what the generator cannot know: the title, the format of errors, and routes for etcd's RPCs.
	//go:embed additions.json
	additions []byte
	// docsPage is rendered by make generate. Executing its template here would keep the linker from removing unused
	// methods from the programs that embed Cairn.
	//go:embed docs.html
	docsPage []byte
)

// object is a JSON object of the OpenAPI description.
type object = map[string]any

// Routes returns all routes, sorted by path and method.
func Routes() ([]Route, error) {
	_, routes, err := describe()
	return routes, err
}

// NewDocs returns the handler of DocsPath and OpenAPIPath. It builds the description on the first request.
func NewDocs() http.Handler {
	render := sync.OnceValues(renderDocs)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		files, err := render()
		if err != nil {
			WriteError(w, err)
			return
		}
		w.Header().Set("Content-Security-Policy",
			"default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		w.Header().Set("Content-Type",
			map[string]string{DocsPath: "text/html; charset=utf-8", OpenAPIPath: "application/json"}[r.URL.Path])
		_, _ = w.Write(files[r.URL.Path]) // fails if the client is gone
	})
}

func renderDocs() (map[string][]byte, error) {
	doc, _, err := describe()
	if err != nil {
		return nil, err
	}
	openAPI, err := json.MarshalIndent(doc, "", "  ")
	return map[string][]byte{DocsPath: docsPage, OpenAPIPath: openAPI}, err
}

// describe returns the complete OpenAPI description, and the routes in it.
func describe() (doc object, routes []Route, err error) {
	var more object
	if err := errors.Join(json.Unmarshal(generated, &doc), json.Unmarshal(additions, &more)); err != nil {
		return nil, nil, err
	}
	for key, members := range more {
		maps.Copy(doc[key].(object), members.(object))
	}
	delete(doc, "tags") // the generated tags also list services that have no routes
	for at, operations := range doc["paths"].(object) {
		for method, op := range operations.(object) {
			op := op.(object)
			_, name, _ := strings.Cut(op["operationId"].(string), "_")
			rpc, err := protoregistry.GlobalFiles.FindDescriptorByName(
				protoreflect.FullName(fmt.Sprint(op["tags"].([]any)[0], ".", name)))
			if err != nil {
				return nil, nil, fmt.Errorf("route %s: import the package of its service: %w", at, err)
			}
			route := Route{strings.ToUpper(method), at, rpc.(protoreflect.MethodDescriptor)}
			route.complete(op)
			routes = append(routes, route)
		}
	}
	slices.SortFunc(routes, func(a, b Route) int {
		return cmp.Or(cmp.Compare(a.Path, b.Path), cmp.Compare(a.Method, b.Method))
	})
	return doc, routes, nil
}

// complete adds the route's role, its errors and the format of its stream to its description.
func (r Route) complete(op object) {
	for _, p := range proto.GetExtension(r.RPC.Options(), clusterpb.E_Permission).([]clusterpb.Permission) {
		if p != clusterpb.Permission_PERMISSION_JOINER {
			op["x-role"] = strings.ToLower(strings.TrimPrefix(p.String(), "PERMISSION_"))
		}
	}
	responses := op["responses"].(object)
	responses["default"] = object{"description": "An error.", "schema": object{"$ref": "#/definitions/Error"}}
	switch {
	case downloads[r.FullMethod()] != "":
		op["produces"], responses["200"] = []string{octetStream}, object{
			"description": "A file.",
			"schema":      object{"type": "file"},
		}
	case r.RPC.IsStreamingServer():
		// The generator wraps each message in {"result": …}, but a server-sent event carries the bare message.
		message := responses["200"].(object)["schema"].(object)["properties"].(object)["result"]
		op["produces"], responses["200"] = []string{eventStream}, object{
			"description": "The data of each server-sent event.",
			"schema":      message,
		}
	case r.FullMethod() == clusterpb.Cluster_ListEvents_FullMethodName:
		op["produces"] = []string{"application/json", eventStream}
		op["description"] = "With Accept: " + eventStream + ", new events follow."
	}
}

// id returns the route's operationId.
func (r Route) id() string { return string(r.RPC.Parent().Name() + "_" + r.RPC.Name()) }
