package chore

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/meta/desc"
)

// useExtremes gives a keyspace long split keys, many leases and a value of the largest size, and backs it up.
func useExtremes(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	const leases, requestOverhead = 48, 1 << 10
	return withMirror(ctx, c, r, shardedKeyspace, func(m *mirror) error {
		suffix := strings.Repeat(cluster.OneOf(r, "\x00", "x", "\xff"), desc.MaxSplitKeyBytes-1)
		for _, key := range []string{"a", "f", "l"} {
			if _, _, err := m.client.SplitRange(ctx, m.kv.Name(), key+suffix); err != nil {
				return err
			}
		}
		for range leases {
			if err := m.grant(ctx); err != nil {
				return err
			}
			version := keyVersion{value: c.NewName("v"), lease: m.leases[len(m.leases)-1]}
			if err := m.putVersion(ctx, c.NewName(drawKey(r)), version); err != nil {
				return err
			}
		}
		largest := strings.Repeat("v", eval.MaxRequestBytes-len(suffix)-requestOverhead)
		if err := m.putValue(ctx, drawKey(r)+suffix, largest); err != nil {
			return err
		}
		file := c.NewPath("snapshot")
		defer os.Remove(file)
		if _, err := c.RunCLI(ctx, r, "snapshot save %s", file); err != nil {
			return err
		}
		return errors.Join(m.restore(ctx, file), m.change(ctx, 8), c.AwaitHealth(ctx))
	})
}

// surviveOutage makes some ranges of a keyspace lose their quorum. Clients of the other ranges must not be affected.
func surviveOutage(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	return withMirror(ctx, c, r, shardedKeyspace, func(m *mirror) error {
		// With one or two replicas, the loss of any replica costs the quorum.
		replicas := cluster.OneOf(r, "1", "2", "2")
		err := errors.Join(m.split(ctx), m.change(ctx, 8), m.setReplicas(ctx, replicas), c.AwaitQuiet(ctx))
		if err != nil {
			return err
		}
		nodes := cluster.DrawNodes(c, r, 2)
		victim, gateway := c.Nodes[nodes[0]], c.Nodes[nodes[1]]
		err = m.useDuringOutage(cluster.WithGateway(ctx, gateway), victim)
		if err = errors.Join(err, c.Restart(ctx, victim.Index)); err != nil {
			return err
		}
		return errors.Join(m.setReplicas(ctx, "default"), c.AwaitHealth(ctx), m.verify(ctx))
	})
}

// useDuringOutage watches all keys, and kills the victim. Writes and watches must then still work for the keys whose
// range has no replica on the victim.
func (m *mirror) useDuringOutage(ctx context.Context, victim *cluster.Node) error {
	c := m.cluster
	ctx, cancel := c.WithTimeout(clientv3.WithRequireLeader(ctx), watchTimeout)
	defer cancel()
	st, err := c.Status(ctx, victim.Index)
	if err != nil {
		return err
	}
	client, err := newEtcdClient(ctx, c, m.kv.Name(), clientv3.Config{})
	if err != nil {
		return err
	}
	defer client.Close()
	untilOutage, stop := context.WithCancel(ctx)
	defer stop()
	spared := make(map[string]clientv3.WatchChan)
	for _, key := range strings.Split(mirrorKeys, "") {
		isLost := func(r *clusterpb.RangeEntry) bool {
			d := r.Descriptor_
			return r.Keyspace == m.kv.Name() && desc.Contains(d, base.KeyspaceID(d.KeyspaceId), []byte(key)) &&
				cluster.HasReplicaAt(st.Nodes, d, victim.ClientAddr)
		}
		if slices.ContainsFunc(st.Ranges, isLost) {
			client.Watch(untilOutage, key)
		} else {
			spared[key] = client.Watch(ctx, key)
		}
	}
	stop()
	if err := c.Kill(victim.Index); err != nil {
		return err
	}
	cluster.Sleep(ctx, c.ScaleTimeout(cluster.LastingFault))
	for key, updates := range spared {
		version := keyVersion{value: c.NewName("v")}
		err := m.write(ctx, "put while another range has no quorum",
			map[string]keyVersion{key: version}, func() (int64, error) {
				return 0, cluster.OnlyError(client.Put(ctx, key, version.value))
			})
		if err != nil {
			return err
		}
		if update := <-updates; len(update.Events) != 1 || string(update.Events[0].Kv.Value) != version.value {
			return fmt.Errorf("while another range has no quorum, a watch of %s returns %v, %v",
				key, update.Events, update.Err())
		}
	}
	return nil
}

// hibernationTime is the time after which the replicas of an idle range have left memory.
const hibernationTime = 25 * time.Second

// wakeUp lets the ranges of a mirror hibernate. Then it wakes them with concurrent reads and a split, merge or
// conversion.
func (m *mirror) wakeUp(ctx context.Context) error {
	cluster.Sleep(ctx, hibernationTime)
	read, r := make(chan error, 1), base.NewRand(m.rand.Uint64())
	go func() {
		read <- concurrently(r, 4, func(r *base.Rand) error {
			cluster.Sleep(ctx, time.Duration(r.Int63n(int64(m.cluster.ScaleTimeout(100*time.Millisecond)))))
			reader := &mirror{rand: r, keys: m.keys}
			return reader.compare(ctx, m.kv)
		})
	}()
	return errors.Join(m.reshape(ctx), <-read)
}

// replaySlowly opens several watches of a mirror's whole history on one stream, and waits before it reads the stream.
// It uses gRPC directly: the client libraries queue responses, so the node would not see a slow consumer.
func (m *mirror) replaySlowly(ctx context.Context, first int64) error {
	const watches = 3
	client, err := newEtcdClient(ctx, m.cluster, m.kv.Name(), clientv3.Config{})
	if err != nil {
		return err
	}
	defer client.Close()
	stream, err := pb.NewWatchClient(client.ActiveConnection()).Watch(ctx, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	all := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: first}
	missing := 0
	for i := 0; i < watches && err == nil; i++ {
		err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: all}})
		for _, events := range m.changes {
			missing += events
		}
	}
	cluster.Sleep(ctx, time.Second)
	for reached := make(map[int64]int64); missing > 0 && err == nil; {
		var resp *pb.WatchResponse
		if resp, err = stream.Recv(); resp.GetCompactRevision() > 0 {
			return nil // automatic compaction has removed part of the history
		}
		before := reached[resp.GetWatchId()]
		for _, e := range resp.GetEvents() {
			if e.Kv.ModRevision <= before {
				return wrongf("a slow watch of %s returns revision %d after %d", m.kv.Name(), e.Kv.ModRevision, before)
			}
			reached[resp.WatchId] = e.Kv.ModRevision
			missing--
		}
	}
	return err
}
