package e2e

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	grpcstatus "google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/shard"
)

// routeStream is a stream of the routes of the group orders, and the map that results from it.
type routeStream struct {
	t      *testing.T
	stream grpc.ServerStreamingClient[clusterpb.WatchRoutesResponse]
	routes map[uint32]*clusterpb.ShardRoute
	cursor string
}

func watchRoutes(t *testing.T, p *proc, cursor string) *routeStream {
	conn, err := grpc.NewClient(p.addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	mustDo(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	t.Cleanup(cancel)
	stream, err := clusterpb.NewClusterClient(conn).WatchRoutes(ctx,
		&clusterpb.WatchRoutesRequest{Group: "orders", Cursor: cursor})
	mustDo(t, err)
	return &routeStream{t: t, stream: stream, routes: map[uint32]*clusterpb.ShardRoute{}}
}

// receive applies the next update, and returns it as one response.
func (s *routeStream) receive() (*clusterpb.WatchRoutesResponse, error) {
	update := &clusterpb.WatchRoutesResponse{}
	for !update.Complete {
		resp, err := s.stream.Recv()
		if err != nil {
			return nil, err
		}
		proto.Merge(update, resp)
	}
	if update.Group != nil {
		clear(s.routes)
	}
	for _, id := range update.Removed {
		delete(s.routes, id)
	}
	for _, r := range update.Routes {
		s.routes[r.Shard] = r
	}
	s.cursor = update.Cursor
	return update, nil
}

func (s *routeStream) next() *clusterpb.WatchRoutesResponse {
	s.t.Helper()
	update, err := s.receive()
	mustDo(s.t, err)
	return update
}

// awaitQuiet returns after some heartbeats in a row.
func (s *routeStream) awaitQuiet() {
	for heartbeats := 0; heartbeats < 3; heartbeats++ {
		if len(s.next().Routes) > 0 {
			heartbeats = 0
		}
	}
}

// startQuietSites returns a cluster that moves nothing, and a stream from its first node.
func startQuietSites(t *testing.T, agents bool) (*sites, *routeStream) {
	needMachines(t)
	c := startSites(t, 3, 6, agents)
	c.awaitOutput("exit 0", "status --wait")
	c.wantOutput("exit 0", "policy set balance=off")
	s := watchRoutes(t, c.procs[0], "")
	if first := s.next(); first.Group.GetShards() != 6 || len(first.Routes) != 6 || len(first.Nodes) != 3 {
		t.Fatalf("got %v, want a whole map", first)
	}
	s.awaitQuiet()
	return c, s
}

// handOver moves the leader of orders/0 to another node, and returns its previous epoch.
func (c *sites) handOver(s *routeStream, except *proc) (previous uint64) {
	before := s.routes[0]
	to := slices.IndexFunc(c.procs, func(p *proc) bool {
		return p != except && before.LeaderEndpoint != c.machines[p].IP.String()+":7500"
	})
	_, err := run(time.Minute, "shard", "transfer", "orders/0", "--to", c.procs[to].name, "--host", c.procs[to].addr)
	mustDo(c.t, err)
	return before.Epoch
}

func TestRoutesResumeOnAnotherNode(t *testing.T) {
	c, s := startQuietSites(t, false /* agents */)
	cursor := s.cursor
	for epoch := c.handOver(s, nil); s.routes[0].Epoch == epoch; {
		s.next()
	}
	resumed := watchRoutes(t, c.procs[1], cursor).next()
	if resumed.Group != nil || len(resumed.Routes) != 1 || resumed.Routes[0].Epoch != s.routes[0].Epoch {
		t.Errorf("got %v, want only the route %v", resumed, s.routes[0])
	}
	if got := watchRoutes(t, c.procs[2], "not a cursor").next(); got.Group == nil {
		t.Errorf("with an invalid cursor: got %v, want a whole map", got)
	}

	c.awaitOutput("exit 0", "shard-group drop orders --yes-delete-all-of orders")
	var err error
	for err == nil {
		_, err = s.receive()
	}
	if grpcstatus.Code(err) != codes.NotFound {
		t.Errorf("after the drop: got %v, want NotFound", err)
	}
	c.awaitOutput("exit 0", "shard-group create orders --shards 2 --wait")
	if got := watchRoutes(t, c.procs[1], cursor).next(); got.Group.GetShards() != 2 {
		t.Errorf("with a cursor of the dropped group: got %v, want a whole map of the new one", got)
	}
}

func TestNodeWithoutContactSaysSoAndServesNoOlderRoutes(t *testing.T) {
	c, s := startQuietSites(t, false /* agents */)
	cutOff, other := c.procs[0], watchRoutes(t, c.procs[1], "")
	c.machines.cut(cutOff, true)
	cutAt := time.Now()
	for !s.next().Stale {
	}
	if took := time.Since(cutAt); took > 1600*time.Millisecond {
		t.Errorf("the routes became stale after %s, want 1.5 s at most", took)
	}
	other.awaitQuiet()
	for epoch := c.handOver(other, cutOff); other.routes[0].Epoch == epoch; {
		other.next()
	}
	if got, err := watchRoutes(t, cutOff, other.cursor).receive(); grpcstatus.Code(err) != codes.Unavailable {
		t.Errorf("with a newer cursor: got %v, %v; want Unavailable", got, err)
	}
	c.machines.cut(cutOff, false)
	for s.next().Stale || s.routes[0].Epoch < other.routes[0].Epoch {
	}
}

// The client's only endpoint fails, and no other node has loaded the routes.
func TestShardMapMovesToNodeWithoutFeed(t *testing.T) {
	needMachines(t)
	c := startSites(t, 7, 21, false /* agents */)
	for _, silence := range silences {
		c.awaitOutput("exit 0", "status --wait")
		c.wantOutput("exit 0", "policy set balance=off")
		<-time.After(time.Minute) // the feeds of the previous round end
		victim := c.leadIndexAndShard()
		m := c.shardMap(c.goClient(victim.addr), "orders", "")
		<-time.After(5 * time.Second) // lets the cluster become idle
		before := m.Route(0)
		silence.set(c, victim, true)
		learnedAt := awaitSuccessors(t, []*client.ShardMap{m}, []client.ShardRoute{before})
		silence.set(c, victim, false)
		delay := learnedAt[0].Sub(c.electedAt(0, before.Epoch))
		t.Logf("%s: the map knew the successor %s after its election", silence.name, delay)
		if delay > promisedMapDelay {
			t.Errorf("%s: got a delay of %s, want at most %s", silence.name, delay, promisedMapDelay)
		}
		m.Close()
	}
}

func TestRoutesReportHealthOfCopies(t *testing.T) {
	c, _ := startQuietSites(t, true /* agents */)
	m := c.shardMap(c.cairnClient(client.Config{}), "orders", "")
	awaitHealthy := func(event string, want int) {
		start := time.Now()
		c.eventually(time.Minute, func() error {
			if got := m.Healthy(m.Route(0)); len(got) != want || !m.InContact() {
				return fmt.Errorf("%s: got the healthy copies %+v, want %d", event, got, want)
			}
			return nil
		})
		t.Logf("%s: reported after %s", event, time.Since(start))
	}
	awaitHealthy("the start", 3)
	for _, p := range []*proc{c.agents[1], c.procs[2]} {
		p.kill()
		awaitHealthy("the death of "+p.name, 2)
		p.start()
		awaitHealthy("the return of "+p.name, 3)
	}
}

// Meanwhile the index splits and merges too, so that the entries of one cut lie in two of its ranges.
func TestRoutesCoverEachKeyOnceDuringCuts(t *testing.T) {
	g := startRoutedGroup(t, 3, client.ShardGroupOptions{Shards: 1, Partition: shard.ByKey}, 1)
	s := watchRoutes(t, g.procs[0], "")
	ks := base.KeyspaceID(s.next().Group.KeyspaceId)
	cut := func(verb, key, flags string, shards int) {
		g.change(verb, key, flags, shards)
		for len(s.routes) != shards {
			if update := s.next(); update.Group != nil {
				t.Errorf("got a whole map, want only changes: %v", update)
			}
			for _, key := range g.keys {
				owners := 0
				for _, r := range s.routes {
					if (shard.Span{Start: string(r.Start), End: string(r.End)}).Contains([]byte(key)) {
						owners++
					}
				}
				if owners != 1 {
					t.Fatalf("got %d routes for the key %s in %v, want 1", owners, key, s.routes)
				}
			}
		}
	}
	cut("split", "k020", "--key k020", 2)
	_, _, err := g.cairn.SplitRange(t.Context(), "meta", string(route.IndexKey(ks, []byte("k050"))))
	mustDo(t, err)
	cut("split", "k040", "--key k040", 3)
	cut("split", "k060", "--key k060", 4)
	cut("merge", "k030", "", 3)
	s.awaitQuiet()
	if got := watchRoutes(t, g.procs[1], s.cursor).next(); got.Group != nil {
		t.Errorf("with an index in two ranges: got a whole map, want only changes: %v", got)
	}
	g.eventually(time.Minute, func() error {
		_, err := g.cairn.MergeRange(t.Context(), "meta", "\x00")
		return err
	})
	cut("merge", "", "", 2)
}

func TestRoutesStartAgainAfterRecovery(t *testing.T) {
	g := startRoutedGroup(t, 3, client.ShardGroupOptions{Shards: 2}, 1)
	s := watchRoutes(t, g.procs[0], "")
	s.next()
	before := g.routes.Route(0)
	g.procs[1].kill()
	g.procs[2].kill()
	g.recoverWithout("db2,db3", "")
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	_, err := g.routes.Await(ctx, 0, before.Epoch)
	mustDo(t, err)
	if got := watchRoutes(t, g.procs[0], s.cursor).next(); got.Group == nil {
		t.Errorf("got %v, want a whole map", got)
	}
}

func TestRoutesResumeWithLastEventID(t *testing.T) {
	g := startRoutedGroup(t, 3, client.ShardGroupOptions{Shards: 2}, 1)
	firstEvent := func(p *proc, lastID string) (id, data string) {
		url := "http://" + p.addr + "/api/v1/shard-groups/orders/routes"
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
		mustDo(t, err)
		req.Header.Set("Last-Event-ID", lastID)
		resp, err := http.DefaultClient.Do(req)
		mustDo(t, err)
		defer resp.Body.Close()
		lines := bufio.NewScanner(resp.Body)
		lines.Scan()
		id = strings.TrimPrefix(lines.Text(), "id: ")
		lines.Scan()
		return id, lines.Text()
	}
	id, whole := firstEvent(g.procs[0], "")
	_, changes := firstEvent(g.procs[1], id)
	if !strings.Contains(whole, `"group":{`) || strings.Contains(changes, `"group":{`) ||
		!strings.Contains(changes, `"complete":true`) {
		t.Errorf("got %s and then %s, want a whole map and then changes", whole, changes)
	}
}

// The script's first node leads shard 0, and is killed.
func TestPythonFollowsRoutesThroughFailover(t *testing.T) {
	python, err := exec.LookPath("python3")
	if err != nil {
		t.Skip("SKIPPED:", err)
	}
	g := startRoutedGroup(t, 3, client.ShardGroupOptions{Shards: 3}, 1)
	first := g.routes.Route(0).Leader
	victim := g.procs[slices.IndexFunc(g.procs, func(p *proc) bool { return slices.Contains(p.args, first.Endpoint) })]
	others := slices.DeleteFunc(g.endpoints(), func(addr string) bool { return addr == victim.addr })
	script := newProc(t, "python", "")
	script.exe = python
	script.args = append([]string{"-B", "../../examples/routes/follow.py", "orders", victim.addr}, others...)
	script.start()
	awaitLine := func(accept func(client.ShardRoute) bool) {
		g.eventually(time.Minute, func() error {
			r := g.routes.Route(0)
			want := fmt.Sprintf("shard 0, epoch %d: %s\n", r.Epoch, r.Leader.Endpoint)
			if !accept(r) || !strings.Contains(script.log.String(), want) {
				return fmt.Errorf("got the output %q, want %q", script.log.String(), want)
			}
			return nil
		})
	}
	awaitLine(func(client.ShardRoute) bool { return true })
	victim.kill()
	awaitLine(func(r client.ShardRoute) bool { return r.Leader.Node != first.Node })
	t.Log(script.log.String())
}

func TestRoutesNeedRoleViewer(t *testing.T) {
	t.Parallel()
	addr, certs := freeAddrs(t, 1)[0], filepath.Join(t.TempDir(), "app")
	node := newProc(t, "db1", addr, "--secure", "--bootstrap-expect", "1", "--owner", "group=jobs,shards=2")
	node.start()
	succeed := func(command string) {
		eventually(t, time.Minute, func() error {
			_, err := run(time.Minute, append(strings.Fields(command), "--host", node.store)...)
			return err
		})
	}
	succeed("user add app --role viewer --out " + certs)
	succeed("shard-group show jobs")
	cfg, err := client.LoadTLS(certs)
	mustDo(t, err)
	cl, err := client.New(client.Config{Endpoints: []string{addr}, Credentials: credentials.NewTLS(cfg)})
	mustDo(t, err)
	defer cl.Close()
	m, err := cl.ShardMap(t.Context(), "jobs", "")
	mustDo(t, err)
	defer m.Close()

	web := &http.Transport{TLSClientConfig: cfg}
	defer web.CloseIdleConnections()
	resp, err := (&http.Client{Transport: web, Timeout: time.Minute}).Get(
		"https://" + addr + "/api/v1/shard-groups/jobs/routes")
	mustDo(t, err)
	defer resp.Body.Close()
	succeed("user revoke app --role viewer")
	events, err := io.ReadAll(resp.Body)
	if err != nil || m.Len() != 2 || !regexp.MustCompile(`(?s)"shards":2.*event: failure`).Match(events) {
		t.Errorf("got %d shards in Go, and %s, %v over HTTP; want 2 shards, and then a failure", m.Len(), events, err)
	}
	if _, err := cl.ShardMap(t.Context(), "jobs", ""); !errors.Is(err, rpctypes.ErrPermissionDenied) {
		t.Errorf("without the role: got %v, want ErrPermissionDenied", err)
	}
}

func TestGuideShowsPythonScript(t *testing.T) {
	script, err := os.ReadFile("../../examples/routes/follow.py")
	mustDo(t, err)
	guide, err := os.ReadFile("../../docs/how-to/follow-routes.md")
	mustDo(t, err)
	if !strings.Contains(string(guide), "```python\n"+string(script)+"```") {
		t.Error("docs/how-to/follow-routes.md differs from examples/routes/follow.py: copy the script into it")
	}
}
