package chore

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// concurrently calls do in n goroutines, each with its own random numbers.
func concurrently(r *base.Rand, n int, do func(r *base.Rand) error) error {
	errs := make([]error, n)
	var all sync.WaitGroup
	for i := range errs {
		r := base.NewRand(r.Uint64())
		all.Go(func() { errs[i] = do(r) })
	}
	all.Wait()
	return errors.Join(errs...)
}

// churnLeases lets many clients grant, use and revoke leases at the same time, in a keyspace with several ranges.
func churnLeases(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	return withMirror(ctx, c, r, shardedKeyspace, func(m *mirror) error {
		if err := m.split(ctx); err != nil {
			return err
		}
		// The transaction that ends a lease has its ranges to itself, and takes several round trips. So slow links
		// get fewer clients.
		clients := max(1, 24/(1+int(c.RoundTrip/(4*time.Millisecond))))
		return concurrently(r, clients, func(r *base.Rand) (err error) {
			for turn := 0; turn < 2 && err == nil; turn++ {
				err = m.leaseLifecycle(ctx, r)
			}
			return err
		})
	})
}

// leaseLifecycle attaches keys to a new lease, and revokes the lease. A concurrent read must see all of the keys or
// none.
func (m *mirror) leaseLifecycle(ctx context.Context, r *base.Rand) error {
	lease, err := m.kv.Grant(ctx, mirrorTTL)
	if err != nil {
		return err
	}
	var reads []*pb.RequestOp
	for range 1 + r.Int63n(3) {
		key := m.cluster.NewName(drawKey(r))
		put := func() error { return cluster.OnlyError(m.kv.PutLeased(ctx, key, nil, lease.ID)) }
		if err := m.retry(ctx, "put", put); err != nil {
			return err
		}
		reads = append(reads, goclient.GetOp(key))
	}
	count := func() (found int, err error) {
		result, err := m.kv.Txn(ctx, goclient.Txn{Then: reads})
		for i := 0; err == nil && i < len(reads); i++ {
			found += len(result.Responses[i].GetResponseRange().GetKvs())
		}
		return found, err
	}
	revoked := make(chan error, 1)
	go func() { revoked <- m.kv.Revoke(ctx, lease.ID) }()
	during, errDuring := count()
	if err := errors.Join(errDuring, <-revoked); err != nil {
		return err
	}
	after, err := count()
	if during != 0 && during != len(reads) || after != 0 {
		return wrongf("of the %d keys of lease %x in %s, a read finds %d during its revocation, and %d after it",
			len(reads), lease.ID, m.kv.Name(), during, after)
	}
	return err
}

// serviceLock is a lock of etcd's Lock service, or a leadership of its Election service.
type serviceLock struct {
	cluster *cluster.Cluster
	client  *clientv3.Client
	name    []byte

	mu    sync.Mutex
	held  bool
	token int64 // fencing token of the latest owner
}

// useServices lets clients with short timeouts take turns holding a serviceLock. Their leases outlast the chore.
func useServices(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	ctx, cancel := c.WithTimeout(ctx, watchTimeout)
	defer cancel()
	return withMirror(ctx, c, r, cluster.OneIn(r, 2) /* single */, func(m *mirror) error {
		client, err := newEtcdClient(ctx, c, m.kv.Name(), clientv3.Config{})
		if err != nil {
			return err
		}
		defer client.Close()
		l := &serviceLock{cluster: c, client: client, name: []byte("lock")}
		turn := cluster.OneOf(r, l.lock, l.lead)
		handedOver, own := make(chan error, 1), base.NewRand(r.Uint64())
		go func() { handedOver <- handOver(ctx, c, own, client) }()
		err = concurrently(r, 3, func(r *base.Rand) error {
			lease, err := client.Grant(ctx, int64(mirrorTTL.Seconds()))
			for i := 0; i < 3 && err == nil; i++ {
				err = turn(ctx, r, int64(lease.ID))
			}
			return err
		})
		return errors.Join(err, <-handedOver)
	})
}

// handOver checks that a waiter gets a lock or a leadership soon after the owner's lease expires or is revoked.
func handOver(ctx context.Context, c *cluster.Cluster, r *base.Rand, client *clientv3.Client) error {
	method := cluster.OneOf(r, lockpb.Lock_Lock_FullMethodName, electionpb.Election_Campaign_FullMethodName)
	ttl := cluster.OneOf(r, c.ScaleTimeout(4*time.Second), mirrorTTL)
	owner, errOwner := client.Grant(ctx, int64(ttl.Seconds()))
	waiter, errWaiter := client.Grant(ctx, int64(mirrorTTL.Seconds()))
	acquire := func(lease clientv3.LeaseID) error { // the requests of both methods have the same fields
		req := &lockpb.LockRequest{Name: []byte("handed-over"), Lease: int64(lease)}
		return client.ActiveConnection().Invoke(ctx, method, req, &emptypb.Empty{})
	}
	if errOwner != nil || errWaiter != nil {
		return errors.Join(errOwner, errWaiter)
	}
	err, limit := acquire(owner.ID), leaseLifetime(c, ttl)
	if ttl == mirrorTTL { // if the revocation never succeeds, the waiter fails
		revoke := func(ctx context.Context) error { return cluster.OnlyError(client.Revoke(ctx, owner.ID)) }
		defer time.AfterFunc(time.Second, func() { _ = cluster.Eventually(ctx, revoke) }).Stop()
		limit = time.Second + c.ScaleTimeout(promptly)
	}
	defer expectWithin(ctx, c, limit, "the next waiter gets a lock")()
	return errors.Join(err, acquire(waiter.ID))
}

// leaseLifetime limits the life of a lease after its last renewal. It includes the time that the lease gains if one
// split or merge moves it (docs/design/client-leases.md).
func leaseLifetime(c *cluster.Cluster, ttl time.Duration) time.Duration {
	return ttl + min(ttl/2, 30*time.Second) + 1500*time.Millisecond + c.ScaleTimeout(promptly)
}

// retry repeats a call until it succeeds. Each attempt has a random timeout, which is often too short on purpose.
func (l *serviceLock) retry(ctx context.Context, r *base.Rand, call func(context.Context) error) error {
	return cluster.Eventually(ctx, func(ctx context.Context) error {
		ctx, cancel := l.cluster.WithTimeout(ctx, 4*time.Millisecond<<r.Int63n(12))
		defer cancel()
		return call(ctx)
	})
}

// hold checks that the lock has no other owner and that the token has increased. Then it keeps the lock for a while.
func (l *serviceLock) hold(ctx context.Context, r *base.Rand, token int64) error {
	l.mu.Lock()
	held, previous := l.held, l.token
	l.held, l.token = true, token
	l.mu.Unlock()
	if held || token <= previous {
		return wrongf("the lock was granted with token %d after token %d (still held by the previous owner: %t)",
			token, previous, held)
	}
	cluster.Sleep(ctx, time.Millisecond<<r.Int63n(10))
	l.mu.Lock()
	defer l.mu.Unlock()
	l.held = false
	return nil
}

func (l *serviceLock) lock(ctx context.Context, r *base.Rand, lease int64) error {
	service := lockpb.NewLockClient(l.client.ActiveConnection())
	var got *lockpb.LockResponse
	err := l.retry(ctx, r, func(ctx context.Context) (err error) {
		got, err = service.Lock(ctx, &lockpb.LockRequest{Name: l.name, Lease: lease})
		return err
	})
	if err == nil {
		err = l.hold(ctx, r, got.Rev)
	}
	if err != nil {
		return err
	}
	return l.retry(ctx, r, func(ctx context.Context) error {
		return cluster.OnlyError(service.Unlock(ctx, &lockpb.UnlockRequest{Key: got.Key, Rev: got.Rev}))
	})
}

func (l *serviceLock) lead(ctx context.Context, r *base.Rand, lease int64) error {
	service := electionpb.NewElectionClient(l.client.ActiveConnection())
	var got *electionpb.CampaignResponse
	err := l.retry(ctx, r, func(ctx context.Context) (err error) {
		got, err = service.Campaign(ctx, &electionpb.CampaignRequest{Name: l.name, Lease: lease})
		return err
	})
	if err == nil {
		err = errors.Join(l.hold(ctx, r, got.Leader.Rev), l.proclaim(ctx, service, got.Leader))
	}
	if err != nil {
		return err
	}
	return l.retry(ctx, r, func(ctx context.Context) error {
		return cluster.OnlyError(service.Resign(ctx, &electionpb.ResignRequest{Leader: got.Leader}))
	})
}

// proclaim publishes a value as the leader. The calls Leader and Observe must then both report this leader.
func (l *serviceLock) proclaim(ctx context.Context, s electionpb.ElectionClient, leader *electionpb.LeaderKey) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	question, value := &electionpb.LeaderRequest{Name: l.name}, []byte(l.cluster.NewName("value"))
	observed, err := s.Observe(ctx, question)
	if err != nil {
		return err
	}
	if _, err := s.Proclaim(ctx, &electionpb.ProclaimRequest{Leader: leader, Value: value}); err != nil {
		return err
	}
	check := func(answer *electionpb.LeaderResponse, err error) (current bool, _ error) {
		if err == nil && answer.Kv.CreateRevision != leader.Rev {
			err = wrongf("the leader has token %d, but the election names %v", leader.Rev, answer.Kv)
		}
		return bytes.Equal(answer.GetKv().GetValue(), value), err
	}
	_, err = check(s.Leader(ctx, question))
	for current := false; err == nil && !current; {
		current, err = check(observed.Recv())
	}
	return err
}
