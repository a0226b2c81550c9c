package rest

import (
	"go/ast"
	"go/parser"
	"go/token"
	"net/http"
	"net/http/httptest"
	"path"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/cairndb/cairn/api/clusterpb"
)

func allRoutes(t *testing.T) []Route {
	routes, err := Routes()
	if err != nil {
		t.Fatal(err)
	}
	return routes
}

// TestEveryRPCOfTheCLIHasARoute finds the RPCs of cmd/cairn by the types of the requests that it builds.
func TestEveryRPCOfTheCLIHasARoute(t *testing.T) {
	served := map[string]bool{
		"etcdserverpb.RangeRequest":         true, // by POST /v3/kv/range
		"grpc_health_v1.HealthCheckRequest": true, // by GET /readyz
	}
	for _, r := range allRoutes(t) {
		served[goType(r.RPC.Input())] = true
	}
	used := requestsIn(t, "../../cmd/cairn")
	if !slices.Contains(used, "clusterpb.StartOperationRequest") ||
		!slices.Contains(used, "etcdserverpb.SnapshotRequest") {
		t.Fatalf("found only the requests %v", used)
	}
	for _, request := range used {
		if !served[request] {
			t.Errorf(
				"cmd/cairn sends a %s, but its RPC has no route: add a line to api/rest.yaml, and run make generate",
				request)
		}
	}
}

func goType(d protoreflect.MessageDescriptor) string {
	return reflect.TypeOf(newMessage(d)).Elem().String()
}

// requestsIn returns the generated types named …Request that a command's code mentions, in the form of goType.
func requestsIn(t *testing.T, dir string) (types []string) {
	files, _ := filepath.Glob(dir + "/*.go") // the caller checks the result
	internal, _ := filepath.Glob(dir + "/internal/*/*.go")
	files = append(files, internal...)
	for _, name := range slices.DeleteFunc(files, func(name string) bool {
		return strings.HasSuffix(name, "_test.go")
	}) {
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		packages := make(map[string]string)
		for _, spec := range file.Imports {
			if pkg := path.Base(strings.Trim(spec.Path.Value, `"`)); spec.Name != nil {
				packages[spec.Name.Name] = pkg
			} else {
				packages[pkg] = pkg
			}
		}
		for node := range ast.Preorder(file) {
			if s, ok := node.(*ast.SelectorExpr); ok && strings.HasSuffix(s.Sel.Name, "Request") {
				if pkg, ok := s.X.(*ast.Ident); ok && strings.HasSuffix(pkg.Name, "pb") {
					types = append(types, packages[pkg.Name]+"."+s.Sel.Name)
				}
			}
		}
	}
	slices.Sort(types)
	return slices.Compact(types)
}

// TestOnlyReadsUseGET: browsers send a GET for any page.
func TestOnlyReadsUseGET(t *testing.T) {
	reads := regexp.MustCompile(`^(Get|List|Watch|Explain|Identity$)|Status$`)
	for _, r := range allRoutes(t) {
		if r.Method == http.MethodGet && !reads.MatchString(string(r.RPC.Name())) {
			t.Errorf("GET %s calls %s, which may have an effect: use POST", r.Path, r.RPC.Name())
		}
	}
}

func TestDecode(t *testing.T) {
	routes := allRoutes(t)
	for _, c := range []struct {
		method, path, query, body string
		want                      proto.Message // nil: refused
	}{
		{"POST", "nodes/{node_id}/change", "dry_run=true", `{"change":"NODE_CHANGE_CORDON","node_id":9}`,
			&clusterpb.ChangeNodeRequest{NodeId: 7, Change: clusterpb.NodeChange_NODE_CHANGE_CORDON, DryRun: true}},
		{"GET", "events", "filter.kinds=KIND_CALLED&filter.kinds=KIND_DENIED&after[2]=5", "",
			&clusterpb.ListEventsRequest{
				Filter: &clusterpb.Filter{
					Kinds: []clusterpb.Kind{clusterpb.Kind_KIND_CALLED, clusterpb.Kind_KIND_DENIED},
				},
				After: map[uint64]uint64{2: 5},
			}},
		{"POST", "nodes/{node_id}/change", "", `{"dryrun":true}`, nil},
		{"POST", "nodes/{node_id}/change", "", `{} {"dry_run":true}`, nil},
		{"POST", "nodes/{node_id}/change", "dryrun=true", "", nil},
		{"POST", "nodes/{node_id}/change", "dry_run", "", nil},
		{"POST", "nodes/{node_id}/change", "force=false;dry_run=true", "", nil},
		{"POST", "nodes/{node_id}/change", "dry_run=true&dry_run=false", "", nil},
		{"POST", "nodes/{node_id}/change", "dry_run.x=true", "", nil},
		{"POST", "nodes/{node_id}/change", "dry_run[0]=true", "", nil},
		{"GET", "events", "after=1", "", nil},
		{"GET", "events", "after.key[1]=1", "", nil},
		{"GET", "events", "filter=1", "", nil},
	} {
		e := endpoint{
			Route: routes[slices.IndexFunc(routes, func(r Route) bool {
				return r.Method == c.method && r.Path == Prefix+c.path
			})],
		}
		r := httptest.NewRequest(c.method, "/?"+c.query, strings.NewReader(c.body))
		r.SetPathValue("node_id", "7")
		got := newMessage(e.RPC.Input())
		if err := e.decode(r, got); (err != nil) != (c.want == nil) || err == nil && !proto.Equal(got, c.want) {
			t.Errorf("%s?%s %s: got %v, %v, want %v", c.path, c.query, c.body, got, err, c.want)
		}
	}
}

func TestErrorsHaveANextStep(t *testing.T) {
	for err, want := range map[error]string{
		Error(codes.FailedPrecondition, "n3 is alive",
			"a && b"): `{"code":"FAILED_PRECONDITION","message":"n3 is alive","next":"a && b"}`,
		Error(codes.Aborted, "n3 has changed",
			""): `{"code":"ABORTED","message":"n3 has changed","next":"` + nextSteps[codes.Aborted] + `"}`,
		status.Error(codes.Unavailable,
			"timed out"): `{"code":"UNAVAILABLE","message":"timed out","next":"` + unknownOutcome + `"}`,
	} {
		if got := string(encodeError(err)); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

// TestDocsAreSelfContained: the page and the description have every route, and refer to nothing that they lack.
func TestDocsAreSelfContained(t *testing.T) {
	files, err := renderDocs()
	if err != nil {
		t.Fatal(err)
	}
	page, openAPI := string(files[DocsPath]), string(files[OpenAPIPath])
	for _, r := range allRoutes(t) {
		if !strings.Contains(page, `<section id="`+r.id()+`">`) || !strings.Contains(openAPI, `"`+r.Path+`"`) {
			t.Errorf("%s %s is not documented", r.Method, r.Path)
		}
	}
	for _, ref := range regexp.MustCompile(`(?:href="|src="|url\(|"\$ref": ")([^"]*)`).
		FindAllStringSubmatch(page+openAPI, -1) {
		if id := path.Base(strings.TrimPrefix(ref[1], "#")); ref[1] != "openapi.json" &&
			!strings.Contains(page, `id="`+id+`"`) {
			t.Errorf("the reference to %s is broken or external", ref[1])
		}
	}
	if strings.Contains(page, "Role: .") || strings.Contains(page, "Returns .") {
		t.Error("a route has no role or no response")
	}
}
