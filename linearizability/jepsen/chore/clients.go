package chore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// contest is a lock for which the sessions of several Go clients compete.
type contest struct {
	cluster  *cluster.Cluster
	name     string
	election bool

	mu    sync.Mutex
	owner *goclient.Session // nil after the owner has started to release the lock
	token int64             // fencing token of the latest owner
}

// compete lets clients take turns holding a lock or winning an election. Their timeouts are random and often short, so
// calls are canceled at every step of the protocol.
func compete(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	if _, err := c.CreateKeyspace(ctx, cluster.AppKeyspaceName); err != nil {
		return err
	}
	k := &contest{cluster: c, name: c.NewName("lock"), election: cluster.OneIn(r, 3)}
	return concurrently(r, 3, func(r *base.Rand) error { return k.compete(ctx, r) })
}

// compete runs one competing client, which uses several sessions in turn. An additional idle session stays open
// throughout.
func (k *contest) compete(ctx context.Context, r *base.Rand) (err error) {
	client, err := k.cluster.NewClient(ctx, cluster.AppKeyspaceName, cluster.DialTimeout)
	if err != nil {
		return err
	}
	defer client.Close()
	if _, err := client.NewSession(ctx, time.Minute); err != nil {
		return err
	}
	for range 4 {
		s, failure := client.NewSession(ctx,
			k.cluster.ScaleTimeout(cluster.OneOf(r, 2*time.Second, 5*time.Second, 30*time.Second)))
		for turn := 0; turn < 4 && failure == nil; turn++ {
			failure = errors.Join(k.takeTurn(ctx, client, s, r), s.Err())
		}
		if s != nil {
			failure = errors.Join(failure, s.Close(ctx))
		}
		err = errors.Join(err, failure)
	}
	return err
}

func (k *contest) takeTurn(ctx context.Context, client *goclient.Client, s *goclient.Session, r *base.Rand) error {
	mutex, election := s.Mutex(k.name), s.Election(k.name)
	acquire, held, release := mutex.Lock, mutex.Held, mutex.Unlock
	if k.election {
		acquire = func(ctx context.Context) (int64, error) { return election.Campaign(ctx, []byte("address")) }
		held, release = election.Held, election.Resign
	}
	impatient := func() (context.Context, context.CancelFunc) {
		return k.cluster.WithTimeout(ctx, time.Millisecond<<r.Int63n(14))
	}
	waiting, cancel := impatient()
	token, err := acquire(waiting)
	cancel()
	if err != nil {
		return nil // the session must leave the queue in the background, or it would block the other clients
	}
	if err := k.recordOwner(s, token); err != nil {
		return err
	}
	cluster.Sleep(ctx, time.Millisecond<<r.Int63n(13)) // sometimes longer than the lease
	guarded := goclient.Txn{If: goclient.If(held()), Then: goclient.Do(goclient.PutOp("owner", nil))}
	result, err := client.Txn(ctx, guarded)
	if err == nil && !result.Succeeded && s.Err() == nil {
		err = wrongf("a live session has lost %s, which it got with token %d", k.name, token)
	}
	k.mu.Lock()
	if k.owner == s {
		k.owner = nil
	}
	k.mu.Unlock()
	waiting, cancel = impatient()
	defer cancel()
	_ = release(waiting) // after an error, the session releases the lock in the background
	return err
}

// recordOwner records that a session has acquired the lock. It checks mutual exclusion, and that tokens increase.
func (k *contest) recordOwner(s *goclient.Session, token int64) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	switch ownerLives := k.owner != nil && k.owner.Err() == nil; {
	case s.Err() != nil:
		return nil
	case ownerLives:
		return wrongf("two live sessions hold %s, with tokens %d and %d", k.name, k.token, token)
	case token <= k.token:
		return wrongf("%s has token %d after token %d", k.name, token, k.token)
	}
	k.owner, k.token = s, token
	return nil
}

// newEtcdClient returns etcd's own client, for a keyspace.
func newEtcdClient(
	ctx context.Context, c *cluster.Cluster, keyspace string, cfg clientv3.Config,
) (*clientv3.Client, error) {
	inKeyspace := func(ctx context.Context) context.Context {
		own, _ := metadata.FromOutgoingContext(ctx) // a call may name another keyspace, because the last header counts
		return metadata.NewOutgoingContext(ctx, metadata.Join(metadata.Pairs(base.KeyspaceHeader, keyspace), own))
	}
	cfg.Endpoints, _ = c.ClientEndpoints(ctx) // etcd's client dials only these addresses, so it needs no firewall
	cfg.Logger, cfg.DialTimeout = zap.NewNop(), c.ScaleTimeout(cluster.StatusTimeout)
	cfg.DialOptions = []grpc.DialOption{
		grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, req, resp any, conn *grpc.ClientConn,
			invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			return invoke(inKeyspace(ctx), method, req, resp, conn, opts...)
		}),
		grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn,
			method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
			return open(inKeyspace(ctx), desc, conn, method, opts...)
		}),
	}
	if c.Certs != "" && cfg.TLS == nil {
		var err error
		cfg.TLS, err = goclient.LoadTLS(c.Certs)
		if err != nil {
			return nil, err
		}
	}
	return clientv3.New(cfg)
}

// useEtcdClient takes a lock with etcd's client, abandons the session, and watches the lock's key being created and
// deleted. Then it sends maintenance requests to a node.
func useEtcdClient(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	ctx, cancel := c.WithTimeout(ctx, watchTimeout)
	defer cancel()
	return withMirror(ctx, c, r, cluster.OneIn(r, 2) /* single */, func(m *mirror) error {
		client, err := newEtcdClient(ctx, c, m.kv.Name(), clientv3.Config{})
		if err != nil {
			return err
		}
		defer client.Close()
		watching := clientv3.WithRequireLeader(ctx)
		updates := client.Watch(watching, "lock/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		if created := <-updates; !created.Created {
			return errors.Join(errors.New("watch not created in time"), created.Err())
		}
		const ttl = 10 // seconds
		session, err := concurrency.NewSession(client, concurrency.WithContext(ctx), concurrency.WithTTL(ttl))
		if err != nil {
			return err
		}
		if err := concurrency.NewMutex(session, "lock").Lock(ctx); err != nil {
			return err
		}
		if err := awaitNext(ctx, c, updates, c.ScaleTimeout(promptly), "PUT"); err != nil {
			return err
		}
		if err := errors.Join(m.reshape(ctx), client.RequestProgress(watching)); err != nil {
			return err
		}
		session.Orphan() // before the wait, because a fault may drop the request for progress
		if err := awaitNext(ctx, c, updates, c.ScaleTimeout(promptly), "progress"); err != nil {
			return err
		}
		if err := awaitNext(ctx, c, updates, leaseLifetime(c, ttl*time.Second), "DELETE"); err != nil {
			return err
		}
		// The request may fail: only the leader of a single-range keyspace accepts it.
		_, _ = client.MoveLeader(ctx, uint64(1+r.Int63n(cluster.Zones)))
		return sendMaintenanceRequests(ctx, client, cluster.OneOf(r, c.Nodes...).ClientAddr)
	})
}

// awaitNext checks the next update of a watch. want is "progress", or the type of an event.
func awaitNext(ctx context.Context, c *cluster.Cluster, w clientv3.WatchChan, limit time.Duration, want string) error {
	defer expectWithin(ctx, c, limit, "a watch reports "+want)()
	update := <-w
	if update.IsProgressNotify() && want == "progress" ||
		len(update.Events) == 1 && update.Events[0].Type.String() == want {
		return nil
	}
	return errors.Join(fmt.Errorf("the watch of a lock returns %v, want %s", update.Events, want), update.Err())
}

// sendMaintenanceRequests sends each of etcd's maintenance and listing requests once.
func sendMaintenanceRequests(ctx context.Context, client *clientv3.Client, address string) error {
	return errors.Join(
		cluster.OnlyError(client.MemberList(ctx)), cluster.OnlyError(client.AlarmList(ctx)),
		cluster.OnlyError(client.Leases(ctx)),
		cluster.OnlyError(client.Status(ctx, address)), cluster.OnlyError(client.Defragment(ctx, address)),
		cluster.OnlyError(client.AuthStatus(ctx)),
	)
}

// httpRequests are requests that succeed in a healthy cluster. A body makes a request a POST.
var httpRequests = []struct{ path, body string }{
	{"/health", ""}, {"/livez?verbose", ""}, {"/readyz?verbose", ""}, {"/version", ""}, {"/metrics", ""}, {"/", ""},
	{"/api/v1/status?ranges=true", ""}, {"/api/v1/nodes", ""}, {"/api/v1/events", ""}, {"/api/v1/ranges/4/explain", ""},
	{"/api/v1/docs", ""}, {"/api/v1/openapi.json", ""}, {"/api/v1/check", "{}"}, {"/api/v1/snapshot", "{}"},
	{"/v3/kv/range", `{"key": "cHJvYmU="}`}, {"/v3/lease/leases", "{}"}, {"/v3/maintenance/status", "{}"},
	{"/v3/maintenance/hashkv", "{}"}, {"/v3/cluster/member/list", "{}"},
}

// eventStreams are the paths that send events for as long as a client reads.
var eventStreams = []string{"/console/stream", "/api/v1/events"}

// readEvents reads a stream of server-sent events for the given time. The node must send an event, and must keep the
// stream open.
func readEvents(ctx context.Context, client *http.Client, url string, length time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, length)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	req.Header.Set("Accept", "text/event-stream")
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if body, err := io.ReadAll(resp.Body); ctx.Err() == nil || !strings.Contains(string(body), "data: ") {
		return errors.Join(fmt.Errorf("GET %s: %s: %.200s", url, resp.Status, body), err)
	}
	return nil
}

// useHTTP sends some requests to a node.
func useHTTP(ctx context.Context, c *cluster.Cluster, r *base.Rand) (err error) {
	transport, origin := &http.Transport{ForceAttemptHTTP2: cluster.OneIn(r, 2)}, "http://"
	defer transport.CloseIdleConnections()
	if c.Certs != "" {
		origin = "https://"
		transport.TLSClientConfig, err = goclient.LoadTLS(c.Certs)
		if err != nil {
			return err
		}
	}
	origin += cluster.OneOf(r, c.Nodes...).ClientAddr
	client := &http.Client{Transport: transport, Timeout: c.ScaleTimeout(watchTimeout)}
	for range 4 {
		request, method := cluster.OneOf(r, httpRequests...), http.MethodGet
		if request.body != "" {
			method = http.MethodPost
		}
		req, err := http.NewRequestWithContext(ctx, method, origin+request.path, strings.NewReader(request.body))
		if err != nil {
			return err
		}
		resp, err := client.Do(req)
		if err != nil {
			return err
		}
		body, err := io.ReadAll(resp.Body)
		if err = errors.Join(err, resp.Body.Close()); err != nil || resp.StatusCode != http.StatusOK {
			return errors.Join(fmt.Errorf("%s %s: %s: %.200s", method, req.URL, resp.Status, body), err)
		}
	}
	return readEvents(ctx, client, origin+cluster.OneOf(r, eventStreams...), c.ScaleTimeout(4*time.Second))
}
