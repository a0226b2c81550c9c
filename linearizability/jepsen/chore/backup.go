package chore

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// backUp saves a snapshot, restores it on the spare machine, and compares a keyspace with its mirror.
func backUp(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	return withMirror(ctx, c, r, cluster.OneIn(r, 2) /* single */, func(m *mirror) error {
		if err := m.change(ctx, 12); err != nil {
			return err
		}
		file := c.NewPath("snapshot")
		defer os.Remove(file)
		if _, err := c.RunCLI(ctx, r, "snapshot save %s", file); err != nil {
			return err
		}
		if err := m.restore(ctx, file); err != nil {
			return wrongf("restore: %v", err) // no fault can excuse this: nemeses leave the spare machine alone
		}
		return m.saveLocally(ctx, file)
	})
}

// restore restores a snapshot file into a new one-node cluster on the spare machine, and checks that the keyspace has
// the mirror's keys and leases.
func (m *mirror) restore(ctx context.Context, file string) error {
	c := m.cluster
	address := net.JoinHostPort(c.Spare.IP, fmt.Sprint(8000+c.LastName.Add(1)))
	n := c.NewSoloNode(c.Spare.Index, address, c.NewPath("restored"))
	if c.Config.Secure { // a snapshot has no certificates
		n.Args = append(n.Args, "--insecure")
	}
	line := "snapshot restore " + file + " --store " + n.Store +
		cluster.OneOf(m.rand, "", " --bump-revision 1000000000 --mark-compacted")
	if _, err := c.Command(ctx, strings.Fields(line)...); err != nil {
		return err
	}
	defer os.RemoveAll(n.Dir)
	client, err := goclient.New(goclient.Config{Endpoints: []string{address}})
	if err != nil {
		return err
	}
	defer client.Close()
	if err = n.Start(); err == nil {
		kv := client.Keyspace(m.kv.Name())
		err = m.retry(ctx, "read", func() error { return m.compare(ctx, kv) })
		for _, id := range m.leases {
			_, missing := kv.TimeToLive(ctx, id, false /* keys */)
			err = errors.Join(err, missing)
		}
	}
	return errors.Join(err, n.Stop(), errors.Join(n.Problems()...))
}

// saveLocally saves the replicas of one node. If the node has a replica of sys, the snapshot must list every keyspace.
func (m *mirror) saveLocally(ctx context.Context, file string) error {
	c, n := m.cluster, cluster.OneOf(m.rand, m.cluster.Nodes...)
	hasSys := func() bool {
		st, err := c.Status(ctx, n.Index)
		if err != nil {
			return false
		}
		sys := cluster.DescriptorsOf(st, base.KeyspaceSys)
		return len(sys) > 0 && cluster.HasReplicaAt(st.Nodes, sys[0], n.ClientAddr)
	}
	before := hasSys()
	if _, err := c.RunCLIAt(ctx, n, "snapshot save %s --local", file); err != nil {
		return err
	}
	out, err := c.Command(ctx, "snapshot", "status", file)
	if err != nil {
		return wrongf("%v", err)
	}
	// This is not a wrongResult, because the node's replica of sys may lag behind during a fault.
	if !strings.Contains(out, m.kv.Name()+" ") && before && hasSys() {
		return fmt.Errorf("the snapshot of %s does not list %s:\n%s", n.Name, m.kv.Name(), out)
	}
	return nil
}

// Finales returns the finales: chores that run only once, at the end of a scenario. They cannot run concurrently
// with workloads, because they lose data, lock clients out, or cost too much to be repeated.
func Finales() []Chore {
	return []Chore{
		{Name: "extremes", About: "uses the longest keys and values, and backs them up", Do: useExtremes, Percent: 12},
		{Name: "expiries", About: "waits for rollouts, holds, tokens and history to expire", Do: awaitExpiries,
			Percent: 15},
		{Name: "outage", About: "uses some ranges while others have no quorum", Do: surviveOutage,
			Needs: []cluster.Capability{cluster.Virtual}, Percent: 12},
		{Name: "sys-outage", About: "uses keyspaces and shards without sys, for up to an hour", Do: surviveWithoutSys,
			Needs: []cluster.Capability{cluster.Virtual}, Percent: 3, Waits: sysOutage},
		{Name: "recover", About: "loses most machines, and follows the docs to recover", Do: recoverCluster,
			Needs: []cluster.Capability{cluster.Virtual, cluster.NoDatabase}, Percent: 45},
		{Name: "recover-shard", About: "loses most copies of a shard, and runs cairn shard recover", Do: recoverShard,
			Needs: needsSpareShard(), Percent: 45},
		{Name: "random-requests", About: "calls every method of the API with random arguments", Do: sendRandomRequests,
			Needs: []cluster.Capability{cluster.Virtual}, Percent: 25},
		{Name: "replace-ca", About: "invalidates all certificates with cairn ca rotate --now", Do: replaceCA,
			Needs: []cluster.Capability{cluster.Secure}, Percent: 30},
	}
}

// recoverCluster loses a majority of the machines once or twice, while clients write.
func recoverCluster(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	return withMirror(ctx, c, r, singleKeyspace, func(single *mirror) error {
		return withMirror(ctx, c, r, shardedKeyspace, func(sharded *mirror) error {
			for range cluster.OneOf(r, 1, 2, 2) {
				d := &disaster{cluster: c, rand: r, mirrors: []*mirror{single, sharded}}
				if err := d.play(ctx); err != nil {
					return err
				}
			}
			return nil
		})
	})
}

// disaster is the state of one permanent loss of a majority of the nodes, and of the recovery with cairn recover.
type disaster struct {
	cluster  *cluster.Cluster
	rand     *base.Rand
	mirrors  []*mirror
	dropped  string // name of a keyspace that was dropped shortly before the loss
	lost     []int  // indexes of the lost nodes
	survivor int    // index of one of the surviving nodes
	lostIDs  []string
	byID     map[uint64]*cluster.Node
	plan     string // path of the recovery plan
	steps    []struct {
		Keyspace        string
		Node, Survivors uint64
	}
}

func (d *disaster) play(ctx context.Context) error {
	steps := []func(context.Context) error{
		d.prepare, d.loseMajority, d.makePlan, d.apply, d.replaceLost, d.dropNameless, d.heal, d.verify,
	}
	if cluster.OneIn(d.rand, 4) {
		steps = []func(context.Context) error{d.prepare, d.loseMajority, d.makePlan, d.falseAlarm, d.verify}
	}
	for _, step := range steps {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

// prepare changes the mirrors, and chooses the nodes to lose. Sometimes a survivor misses the drop of a keyspace.
func (d *disaster) prepare(ctx context.Context) error {
	c := d.cluster
	err := withMirror(ctx, c, d.rand, shardedKeyspace, func(doomed *mirror) error {
		d.dropped = doomed.kv.Name()
		if err := doomed.split(ctx); err != nil {
			return err
		}
		for _, m := range d.mirrors {
			if err := m.change(ctx, 12); err != nil {
				return err
			}
		}
		for _, m := range append(d.mirrors, doomed) { // with one replica, a range can be lost even among three nodes
			if err := m.setReplicas(ctx, cluster.OneOf(d.rand, "1", "1", "default")); err != nil {
				return err
			}
		}
		if err := c.AwaitQuiet(ctx); err != nil { // every replica has the content of the mirrors
			return err
		}
		if err := d.chooseLost(ctx); err != nil || cluster.OneIn(d.rand, 3) {
			return err
		}
		return c.Kill(d.survivor)
	})
	return errors.Join(err, c.Restart(ctx, d.survivor))
}

func (m *mirror) setReplicas(ctx context.Context, n string) error {
	return m.cluster.RetryCommand(ctx, m.rand, "policy set --keyspace %s replicas=%s", m.kv.Name(), n)
}

// heal restores the default number of replicas for the mirrors, and waits until the cluster is healthy.
func (d *disaster) heal(ctx context.Context) error {
	for _, m := range d.mirrors {
		if err := m.setReplicas(ctx, "default"); err != nil {
			return err
		}
	}
	// Drop the keyspace again, because the survivor may have missed the first drop.
	return errors.Join(d.drop(ctx, d.dropped), d.cluster.AwaitHealth(ctx))
}

// loseMajority cuts the power of all machines while clients write, and restarts only the survivors.
func (d *disaster) loseMajority(ctx context.Context) (err error) {
	c := d.cluster
	d.byID = make(map[uint64]*cluster.Node)
	for i, n := range c.Nodes {
		record, err := c.NodeRecord(ctx, n)
		if err != nil {
			return err
		}
		d.byID[record.NodeId] = n
		if slices.Contains(d.lost, i) {
			d.lostIDs = append(d.lostIDs, fmt.Sprint("n", record.NodeId))
		}
	}
	writing, stop := context.WithCancel(ctx)
	var clients sync.WaitGroup
	clients.Go(func() { countUp(writing, d.mirrors[0].client.KV) })
	r := base.NewRand(d.rand.Uint64())
	// This chore is interrupted, so it leaves a keyspace at a random point between its creation and its drop.
	clients.Go(func() { _ = keyspaceLifecycle(writing, c, r) })
	cluster.Sleep(ctx, time.Duration(d.rand.Int63n(int64(c.ScaleTimeout(cluster.OneOf(d.rand, time.Second,
		4*time.Second))))))
	for i := range c.Nodes {
		err = errors.Join(err, c.LosePower(i))
	}
	stop()
	clients.Wait()
	for _, m := range d.mirrors { // the first write on a connection to a rebooted machine would be ambiguous
		err = errors.Join(err, m.client.Close(), m.connect(ctx, m.kv.Name()))
	}
	for _, i := range cluster.NodesExcept(c.Len(), d.lost) {
		err = errors.Join(err, c.Restart(ctx, i))
	}
	return err
}

// chooseLost chooses the majority of nodes to lose. It spares a replica of each of Cairn's own ranges, because the
// cluster could otherwise only be restored from a backup.
func (d *disaster) chooseLost(ctx context.Context) error {
	c := d.cluster
	st, err := c.Status(ctx, 0 /* node */)
	if err != nil {
		return err
	}
	const draws = 100
	for range draws {
		d.lost = cluster.DrawNodes(c, d.rand, c.Len()/2+1)
		survivors := cluster.NodesExcept(c.Len(), d.lost)
		isLost := func(r *clusterpb.RangeEntry) bool {
			holds := func(i int) bool { return cluster.HasReplicaAt(st.Nodes, r.Descriptor_, c.Nodes[i].ClientAddr) }
			own := base.KeyspaceID(r.Descriptor_.KeyspaceId) < base.KeyspaceDefault
			return own && !slices.ContainsFunc(survivors, holds)
		}
		d.survivor = survivors[0]
		if !slices.ContainsFunc(st.Ranges, isLost) {
			return nil
		}
	}
	return errors.New("no minority of the nodes has a replica of each of Cairn's own ranges")
}

// countUp writes a growing counter to the key "first", with a compare-and-swap, and then to the key "second". So in any
// prefix of these writes, first >= second.
func countUp(ctx context.Context, kv goclient.KV) {
	revision, err := kv.Put(ctx, "first", nil)
	for n := 0; err == nil && cluster.Sleep(ctx, cluster.AppPause); n++ {
		value := fmt.Appendf(nil, "%d-%09d", revision/1e6, n)
		var result *goclient.TxnResult
		result, err = kv.Txn(ctx, goclient.Txn{
			If:   goclient.If(goclient.Unchanged("first", revision)),
			Then: goclient.Do(goclient.PutOp("first", value)),
		})
		if err == nil {
			revision = result.Revision
			_, err = kv.Put(ctx, "second", value)
		}
	}
}

// makePlan runs cairn recover plan, either on the stores of the stopped survivors or against a running survivor.
func (d *disaster) makePlan(ctx context.Context) error {
	c, survivors := d.cluster, cluster.NodesExcept(d.cluster.Len(), d.lost)
	d.plan = c.NewPath("plan")
	line := []string{"recover", "plan", d.plan, "--lost", strings.Join(d.lostIDs, ","), "-o", "json"}
	line = append(line, "--in-doubt", "undo") // the survivors may have missed the end of an earlier chore's restore
	if c.Config.Topology.Observers > 0 {
		line = append(line, "--yes-they-are-down", strings.Join(d.lostIDs, ","))
	}
	if host := c.Nodes[d.survivor]; cluster.OneIn(d.rand, 2) {
		for _, i := range survivors {
			line = append(line, "--store", c.Nodes[i].Store)
			if c.Kill(i) != nil {
				return fmt.Errorf("cannot kill %s", c.Nodes[i].Name)
			}
		}
	} else {
		cluster.Sleep(ctx, c.ScaleTimeout(5*time.Second))
		if c.Config.Secure {
			line = append(line, "--host", host.Store)
		} else {
			line = append(line, "--host", host.ClientAddr)
		}
	}
	out, err := c.Command(ctx, line...)
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(out), &d.steps)
}

func (d *disaster) applyAt(ctx context.Context, n *cluster.Node) error {
	if err := n.Stop(); err != nil {
		return err
	}
	_, err := d.cluster.Command(ctx, "recover", "apply", d.plan, "--store", n.Store)
	return err
}

func (d *disaster) apply(ctx context.Context) (err error) {
	applied := make(map[uint64]bool)
	for _, step := range d.steps {
		if !applied[step.Node] {
			applied[step.Node], err = true, errors.Join(err, d.applyAt(ctx, d.byID[step.Node]))
		}
	}
	for _, i := range cluster.NodesExcept(d.cluster.Len(), d.lost) {
		err = errors.Join(err, d.cluster.Restart(ctx, i))
	}
	return err
}

func (d *disaster) replaceLost(ctx context.Context) error {
	c := d.cluster
	for _, i := range d.lost {
		if err := c.RemoveStore(c.Nodes[i]); err != nil {
			return err
		}
	}
	limit, cancel := c.WithTimeout(ctx, cluster.OperationTimeout)
	defer cancel()
	for _, id := range d.lostIDs {
		err := cluster.Eventually(limit, func(ctx context.Context) error {
			return cluster.OnlyError(c.RunCLIAt(ctx, c.Nodes[d.survivor], "node rm %[1]s --yes-it-is-dead %[1]s", id))
		})
		if err != nil {
			return err
		}
	}
	for _, i := range d.lost {
		if err := c.Rejoin(limit, c.Nodes[i]); err != nil {
			return err
		}
	}
	return nil
}

// dropNameless drops the keyspaces that the plan lists by ID instead of by name, as the documentation advises. The
// cluster refuses to drop a keyspace by ID if the record with its name has survived.
func (d *disaster) dropNameless(ctx context.Context) error {
	for _, step := range d.steps {
		if ks, isID := base.ParseKeyspaceID(step.Keyspace); isID && ks.Number() >= base.FirstFreeID {
			if err := d.drop(ctx, step.Keyspace); err != nil {
				return err
			}
		}
	}
	return nil
}

// drop deletes a keyspace if it exists.
func (d *disaster) drop(ctx context.Context, keyspace string) error {
	m := &mirror{cluster: d.cluster}
	if err := m.connect(ctx, keyspace); err != nil {
		return err
	}
	return errors.Join(m.drop(ctx), m.client.Close())
}

// falseAlarm restarts the supposedly lost machines after the recovery plan was made. Once clients have written again,
// the plan is outdated: cairn recover apply must refuse it, and must leave the store intact.
func (d *disaster) falseAlarm(ctx context.Context) (err error) {
	for i := range d.cluster.Nodes {
		err = errors.Join(err, d.cluster.Restart(ctx, i))
	}
	steps := d.steps
	d.steps = nil
	if err = errors.Join(err, d.heal(ctx), d.mirrors[0].put(ctx), d.cluster.AwaitQuiet(ctx)); err != nil {
		return err
	}
	for _, step := range steps {
		if n := d.byID[step.Node]; step.Keyspace == d.mirrors[0].kv.Name() && step.Survivors > 0 {
			if d.applyAt(ctx, n) == nil {
				return wrongf("%s accepts a plan although %s was written since", n.Name, step.Keyspace)
			}
			return errors.Join(n.Start(), d.cluster.AwaitHealth(ctx))
		}
	}
	return nil
}

// verify checks that keyspaces with a surviving replica have their content, that a range has kept a prefix of its
// writes, and that revisions do not go back.
func (d *disaster) verify(ctx context.Context) error {
	kv := d.mirrors[0].client.KV
	page, err := kv.GetRange(ctx, goclient.Query{Span: goclient.Span{Start: "first", End: "first\x00"}})
	second, _, errSecond := kv.Get(ctx, "second")
	if err = errors.Join(err, errSecond); err != nil {
		return err
	}
	if len(page.KVs) > 0 && len(page.KVs[0].Value) > 0 && string(page.KVs[0].Value) < string(second.Value) {
		return wrongf("the write of %q has survived, but an earlier one has not: %q", second.Value, page.KVs[0].Value)
	}
	if _, err := kv.Delete(ctx, "second"); err != nil {
		return err
	}
	for _, m := range d.mirrors {
		if err := d.verifyMirror(ctx, m); err != nil {
			return err
		}
	}
	return nil
}

func (d *disaster) verifyMirror(ctx context.Context, m *mirror) error {
	for _, step := range d.steps {
		if step.Survivors > 0 || step.Keyspace != m.kv.Name() && step.Keyspace != "sys" {
			continue
		}
		if _, err := m.kv.DeleteRange(ctx, goclient.All()); err != nil { // start again from a known content
			return err
		}
		m.keys, m.leases = make(map[string]keyVersion), nil
	}
	if err := m.retry(ctx, "read after the recovery", func() error { return m.compare(ctx, m.kv) }); err != nil {
		return err
	}
	before := m.lastRevision
	m.lastRevision = 0
	if m.put(ctx) == nil && m.lastRevision <= before {
		return wrongf("after the recovery, a write of %s has revision %d, but one before had %d",
			m.kv.Name(), m.lastRevision, before)
	}
	return nil
}
