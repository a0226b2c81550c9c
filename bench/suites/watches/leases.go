package watches

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const grantClients = 64

type leases struct {
	count                 int
	renewalTTL, expiryTTL time.Duration
}

// Leases returns the suite that renews leases, and lets them expire.
func Leases() suite.Suite {
	var l leases
	return suite.Suite{
		Name:    "leases",
		Summary: "Renewal and expiry of 10,000 leases, compared with etcd (2 minutes)",
		Method: `
First, six streams renew each lease after a third of its TTL. Then, in new clusters, leases with one key each
are granted at once and never renewed, and a watcher records when each key disappears.`,
		Quick: "--leases=200 --renewal-ttl=6s --expiry-ttl=3s",
		Flags: func(f *pflag.FlagSet) {
			f.IntVar(&l.count, "leases", 10_000, "number of leases")
			f.DurationVar(&l.renewalTTL, "renewal-ttl", 30*time.Second, "TTL of the leases that are renewed")
			f.DurationVar(&l.expiryTTL, "expiry-ttl", 10*time.Second, "TTL of the leases that expire")
		},
		Run: func(ctx context.Context, env *suite.Env) error {
			renewal := func(_ int, c *suite.Cluster, out *report.Block) error { return l.measureRenewal(ctx, c, out) }
			expiry := func(_ int, c *suite.Cluster, out *report.Block) error { return l.measureExpiry(ctx, c, out) }
			return errors.Join(
				compareWithEtcd(ctx, env, "Leases that are renewed", []int{l.count}, renewal),
				compareWithEtcd(ctx, env, "Leases that expire", []int{l.count}, expiry),
			)
		},
	}
}

func (l *leases) measureRenewal(ctx context.Context, c *suite.Cluster, out *report.Block) error {
	ids := make([]clientv3.LeaseID, l.count)
	err := load.ForEach(ctx, l.count, grantClients, func(ctx context.Context, i int) error {
		lease, err := c.Clients[i%cluster.Size].Grant(ctx, int64(l.renewalTTL.Seconds()))
		if err == nil {
			ids[i] = lease.ID
		}
		return err
	})
	if err != nil {
		return err
	}
	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	period := l.renewalTTL / 3
	for i, client := range c.Clients {
		if share := ids[i*len(ids)/len(c.Clients) : (i+1)*len(ids)/len(c.Clients)]; len(share) > 0 {
			go func() { abort(renew(ctx, client, share, period)) }()
		}
	}
	if load.Sleep(ctx, period) != nil { // until each lease has been renewed once
		return context.Cause(ctx)
	}
	logIndex := func() (float64, error) {
		status, err := pb.NewMaintenanceClient(c.Nodes[0].Conn).Status(ctx, &pb.StatusRequest{})
		return float64(status.GetRaftIndex()), err
	}
	rates, err := load.Rates(ctx, 2*period, c.CPUSeconds, logIndex)
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	out.Add("cores", rates[0])
	out.Add("log entries/s", rates[1])
	return nil
}

// renew renews each lease once per period, at a constant rate. It returns when ctx or a lease has ended.
func renew(ctx context.Context, client *clientv3.Client, ids []clientv3.LeaseID, period time.Duration) error {
	renewals, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(ctx)
	if err != nil {
		return err
	}
	go func() {
		interval := period / time.Duration(len(ids))
		for n, due := 0, time.Now(); load.Sleep(ctx, time.Until(due)) == nil; n, due = n+1, due.Add(interval) {
			_ = renewals.Send(&pb.LeaseKeepAliveRequest{ID: int64(ids[n%len(ids)])}) // Recv reports a broken stream
		}
	}()
	for {
		resp, err := renewals.Recv()
		if err != nil {
			return err
		}
		if resp.TTL <= 0 {
			return fmt.Errorf("lease %x has expired", resp.ID)
		}
	}
}

func (l *leases) measureExpiry(ctx context.Context, c *suite.Cluster, out *report.Block) error {
	ctx, cancel := context.WithTimeout(ctx, l.expiryTTL+3*time.Minute)
	defer cancel()
	group, ctx := errgroup.WithContext(ctx)
	deletions := c.Clients[0].Watch(ctx, "key/", clientv3.WithPrefix(), clientv3.WithFilterPut())
	deletedAt := map[string]time.Time{}
	group.Go(func() error {
		for resp := range deletions {
			for _, event := range resp.Events {
				deletedAt[string(event.Kv.Key)] = time.Now()
			}
			if resp.Err() != nil || len(deletedAt) == l.count {
				return resp.Err()
			}
		}
		return fmt.Errorf("only %d of %d leases have expired", len(deletedAt), l.count)
	})
	requestedAt, grantedAt := make([]time.Time, l.count), make([]time.Time, l.count)
	group.Go(func() error {
		return load.ForEach(ctx, l.count, grantClients, func(ctx context.Context, i int) error {
			client := c.Clients[i%cluster.Size]
			requestedAt[i] = time.Now()
			lease, err := client.Grant(ctx, int64(l.expiryTTL.Seconds()))
			grantedAt[i] = time.Now()
			if err == nil {
				_, err = client.Put(ctx, load.Key(i), "", clientv3.WithLease(lease.ID))
			}
			return err
		})
	})
	if err := group.Wait(); err != nil {
		return err
	}
	var delays []time.Duration
	expiredEarly := 0
	for i := range l.count {
		expiredAt := deletedAt[load.Key(i)]
		delays = append(delays, max(0, expiredAt.Sub(grantedAt[i])-l.expiryTTL))
		if expiredAt.Sub(requestedAt[i]) < l.expiryTTL {
			expiredEarly++
		}
	}
	out.AddQuantiles("delay", delays)
	out.Count("expired early", expiredEarly)
	return nil
}
