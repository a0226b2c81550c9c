package faulttest

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard"
)

// cairn operates the Cairn nodes of a cluster.
type cairn struct {
	binary  string
	cluster *cluster
	client  *client.Client   // nil until the group exists
	routes  *client.ShardMap // likewise
	nodeIDs map[*machine]uint64
	members int // of each shard
}

func nodeAddress(ip string) string { return net.JoinHostPort(ip, strconv.Itoa(nodePort)) }

func (c *cairn) addresses() (all []string) {
	for _, m := range c.cluster.machines {
		all = append(all, nodeAddress(m.IP))
	}
	return all
}

func (c *cairn) nodeOf(m Machine) Node {
	return Node{
		Name:        m.Name,
		Store:       m.machine.store(),
		Listen:      nodeAddress(m.IP),
		Join:        c.addresses(),
		Zone:        fmt.Sprint("z", m.machine.site+1),
		ReplaceLost: m.machine.isNewNode,
	}
}

func (c *cairn) nodeCommand(m Machine) ([]string, error) {
	cfg, n := &c.cluster.cfg, c.nodeOf(m)
	args := []string{
		c.binary, "start", "--insecure", "--name", n.Name, "--store", n.Store, "--listen", n.Listen,
		"--join", strings.Join(n.Join, ","), "--locality", "zone=" + n.Zone,
	}
	if n.ReplaceLost {
		args = append(args, "--replace-lost")
	} else {
		args = append(args, "--bootstrap-expect", strconv.Itoa(len(m.Peers)))
	}
	if m.machine.has(agent) {
		args = append(args, fmt.Sprintf("--agent=group=%s,socket=%s,endpoint=%s:%d", Group, m.Socket, m.IP, cfg.Port))
	}
	return append(args, cfg.NodeFlags...), nil
}

// command repeats a command of cairn until it succeeds.
func (c *cairn) command(ctx context.Context, on *machine, timeout time.Duration, args ...string) error {
	return await(ctx, timeout, func(context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		cmd := exec.CommandContext(ctx, c.binary, append(args, "--host", nodeAddress(on.IP))...)
		_, err := rig.Output(cmd)
		if err != nil {
			c.cluster.log.Info("command failed", "error", err)
		}
		return err
	})
}

// describe returns the state of a shard's copies, what they wait for, and the latest events.
func (c *cairn) describe(ctx context.Context, on *machine, id shard.ID) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, eventTimeout)
	defer cancel()
	name := fmt.Sprint(Group, "/", id)
	return rig.Output(exec.CommandContext(ctx, c.binary, "shard", "show", name, "--host", nodeAddress(on.IP)))
}

// create creates the group. It turns balancing off, so that only faults change the leaders.
func (c *cairn) create(ctx context.Context) (err error) {
	cfg, first := &c.cluster.cfg, c.cluster.machines[0]
	if err := c.command(ctx, first, recoveryTimeout, "policy", "set", "balance=off"); err != nil {
		return err
	}
	if err := await(ctx, recoveryTimeout, c.checkAgents); err != nil {
		return err
	}
	create := slices.Concat([]string{"shard-group", "create", Group, "--shards", strconv.Itoa(cfg.Shards)}, cfg.Create)
	if err := c.command(ctx, first, defaultMaxOutage, create...); err != nil {
		return err
	}
	c.client, err = client.New(client.Config{Endpoints: c.addresses()})
	if err != nil {
		return err
	}
	return await(ctx, recoveryTimeout, func(ctx context.Context) (err error) {
		c.routes, err = c.client.ShardMap(ctx, Group, "" /* cache */)
		return err
	})
}

// checkAgents returns an error unless each agent answers its node.
func (c *cairn) checkAgents(ctx context.Context) error {
	withAgent := c.cluster.databaseMachines()
	if c.cluster.cfg.Embedded != nil {
		withAgent = nil
	}
	for _, m := range withAgent {
		conn, err := net.DialTimeout("unix", m.Socket, requestTimeout)
		if err != nil {
			return fmt.Errorf("the agent of %s: %w", m.Name, err)
		}
		_ = conn.Close() // nothing was sent
	}
	_, err := c.identify(ctx)
	return err
}

func (c *cairn) close() {
	if c.routes != nil {
		c.routes.Close()
	}
	if c.client != nil {
		_ = c.client.Close() // no request is in progress
	}
}

// call sends a request to a machine's node. It opens a new connection, because an old one may be backing off.
func call[T any](m *machine, send func(clusterpb.ClusterClient) (T, error)) (response T, _ error) {
	conn, err := dial.Direct(nodeAddress(m.IP))
	if err != nil {
		return response, err
	}
	defer func() { _ = conn.Close() }() // the request has ended
	response, err = send(clusterpb.NewClusterClient(conn))
	if err != nil {
		return response, fmt.Errorf("the node of %s: %w", m.Name, err)
	}
	return response, nil
}

// identify returns the machines by the ids of their present nodes.
func (c *cairn) identify(ctx context.Context) (map[uint64]*machine, error) {
	machines := map[uint64]*machine{}
	for _, m := range c.cluster.machines {
		identity, err := call(m, func(cl clusterpb.ClusterClient) (*clusterpb.IdentityResponse, error) {
			return cl.Identity(ctx, &clusterpb.IdentityRequest{})
		})
		if err != nil {
			return nil, err
		} else if identity.NodeId == 0 {
			return nil, fmt.Errorf("the node of %s has not joined", m.Name)
		}
		machines[identity.NodeId] = m
	}
	c.nodeIDs = map[*machine]uint64{}
	for id, m := range machines {
		c.nodeIDs[m] = id
	}
	return machines, nil
}

// nodeName names a machine's node in a command. The machine's name would also match a node that it has replaced.
func (c *cairn) nodeName(m *machine) string { return fmt.Sprint("n", c.nodeIDs[m]) }

func (c *cairn) shards(ctx context.Context) ([]*clusterpb.ShardStatus, error) {
	want := c.cluster.cfg.Shards
	list, err := call(c.cluster.machines[0], func(cl clusterpb.ClusterClient) (*clusterpb.ListShardsResponse, error) {
		return cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: Group, Limit: uint32(want)})
	})
	if err == nil && len(list.Shards) != want {
		return nil, fmt.Errorf("got %d shards, want %d", len(list.Shards), want)
	}
	return list.GetShards(), err
}

func (c *cairn) layouts(ctx context.Context) (layouts []layout, _ error) {
	machines, err := c.identify(ctx)
	if err != nil {
		return nil, err
	}
	if err := c.checkRanges(ctx, machines); err != nil {
		return nil, err
	}
	shards, err := c.shards(ctx)
	if err != nil {
		return nil, err
	}
	for _, s := range shards {
		l, err := layoutOf(s, machines)
		if members := len(s.Descriptor_.GetReplicas()); err == nil && c.members != 0 && members != c.members {
			err = fmt.Errorf("it has %d members, want %d", members, c.members)
		}
		if err != nil {
			return nil, fmt.Errorf("shard %d: %w", s.Shard, err)
		}
		layouts = append(layouts, l)
	}
	c.members = len(shards[0].Descriptor_.Replicas)
	return layouts, nil
}

// checkRanges returns an error unless each range, including Cairn's own, could lose a node.
func (c *cairn) checkRanges(ctx context.Context, machines map[uint64]*machine) error {
	status, err := call(c.cluster.machines[0], func(cl clusterpb.ClusterClient) (*clusterpb.StatusResponse, error) {
		return cl.Status(ctx, &clusterpb.StatusRequest{Ranges: true})
	})
	for _, r := range status.GetRanges() {
		voters := 0
		for _, replica := range r.Descriptor_.GetReplicas() {
			if replica.Kind == metapb.ReplicaKind_REPLICA_KIND_OBSERVER {
				continue
			} else if machines[replica.NodeId] == nil || replica.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER {
				return fmt.Errorf("a range of %s is being repaired: %v", r.Keyspace, replica)
			}
			voters++
		}
		if r.LeaderNode == 0 || voters < min(len(machines), minVoters) {
			return fmt.Errorf("a range of %s has %d voters, and the leader %d", r.Keyspace, voters, r.LeaderNode)
		}
	}
	return err
}

// layoutOf returns an error unless a shard has a leader that serves, and all other copies have caught up.
func layoutOf(s *clusterpb.ShardStatus, machines map[uint64]*machine) (layout, error) {
	d := s.Descriptor_
	l := layout{leader: machines[d.GetShardLeader().GetNodeId()], epoch: d.GetShardLeader().GetEpoch()}
	statusOf := func(node uint64) *clusterpb.CopyStatus {
		if i := slices.IndexFunc(s.Copies, func(c *clusterpb.CopyStatus) bool { return c.NodeId == node }); i >= 0 {
			return s.Copies[i]
		}
		return nil
	}
	leader := statusOf(d.GetShardLeader().GetNodeId())
	if l.leader == nil || !leader.GetServes() {
		return l, fmt.Errorf("no leader serves: %v", s.Copies)
	}
	for _, r := range d.Replicas {
		m := machines[r.NodeId]
		hasCaughtUp := func(f *clusterpb.FollowerStatus) bool { return f.ReplicaId == r.ReplicaId && f.CaughtUp }
		switch {
		case m == nil:
			return l, fmt.Errorf("node %d is gone, but still has a replica", r.NodeId)
		case r.Kind == metapb.ReplicaKind_REPLICA_KIND_WITNESS:
			l.witnesses = append(l.witnesses, m)
		case m == l.leader:
		case !slices.ContainsFunc(leader.Followers, hasCaughtUp) || !statusOf(r.NodeId).GetWhole():
			return l, fmt.Errorf("the copy on %s has not caught up: %v", m.Name, s.Copies)
		case r.Kind == metapb.ReplicaKind_REPLICA_KIND_OBSERVER:
		case d.Shard.GetAcks() == metapb.ShardAcks_SHARD_ACKS_IN_SYNC && r.Sync != metapb.SyncState_SYNC_STATE_IN_SYNC:
			return l, fmt.Errorf("the copy on %s is not in sync", m.Name)
		default:
			l.followers = append(l.followers, m)
		}
	}
	return l, nil
}

// promises returns the weakest guarantees among the copies of shard 0. An agent that reports none is held to the
// strongest.
func (c *cairn) promises(ctx context.Context) (p promises, _ error) {
	shards, err := c.shards(ctx)
	if err != nil {
		return p, err
	}
	p.async = shards[0].Descriptor_.GetShard().GetAcks() == metapb.ShardAcks_SHARD_ACKS_ASYNC
	placement, err := c.placement(ctx)
	if err != nil {
		return p, err
	}
	if millis := placement.GetMaxLossMillis(); millis != math.MaxUint64 { // it is 0 unless the group is asynchronous
		p.maxLoss = time.Duration(millis) * time.Millisecond
	}
	p.selfElecting = shards[0].Descriptor_.GetShard().GetElection() == metapb.ShardElection_SHARD_ELECTION_DATABASE
	for _, status := range shards[0].Copies {
		fencing := shard.Fencing(status.Guarantees.GetFencing()) // the numbers are the same
		if fencing != 0 && (p.Fencing == 0 || fencing < p.Fencing) {
			p.Fencing = fencing
		}
		p.Volatile = p.Volatile || status.Guarantees.GetVolatile()
	}
	return p, nil
}

// failoverAfter returns the time for which the group waits for a silent leader, or an upper bound of it.
func (c *cairn) failoverAfter(ctx context.Context) (time.Duration, error) {
	placement, err := c.placement(ctx)
	if placement != nil && placement.FailoverAfterMillis != nil {
		return time.Duration(*placement.FailoverAfterMillis) * time.Millisecond, nil
	}
	return longestDefaultFailover, err
}

// placement returns the policy that is in force for the group.
func (c *cairn) placement(ctx context.Context) (*metapb.PlacementPolicy, error) {
	resp, err := call(c.cluster.machines[0], func(cl clusterpb.ClusterClient) (*clusterpb.GetPolicyResponse, error) {
		return cl.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: Group})
	})
	return resp.GetEffective().GetPlacement(), err
}

// checkLossReported returns an error unless a possible loss was recorded for the group after a time.
func (c *cairn) checkLossReported(ctx context.Context, since time.Time) error {
	filter := &clusterpb.Filter{
		Group:           Group,
		Kinds:           []clusterpb.Kind{clusterpb.Kind_KIND_POSSIBLE_LOSS},
		SinceUnixMicros: since.UnixMicro(),
	}
	list, err := call(c.cluster.machines[0], func(cl clusterpb.ClusterClient) (*clusterpb.ListEventsResponse, error) {
		return cl.ListEvents(ctx, &clusterpb.ListEventsRequest{Filter: filter})
	})
	if err == nil && len(list.Events) == 0 {
		return errors.New("there is no possible-loss event")
	}
	return err
}

// deleteKept deletes all data that the databases have set aside.
func (c *cairn) deleteKept(ctx context.Context) error {
	_, err := call(c.cluster.machines[0], func(cl clusterpb.ClusterClient) (*clusterpb.ListKeptResponse, error) {
		list, err := cl.ListKept(ctx, &clusterpb.ListKeptRequest{})
		if unlisted := list.GetUnlisted(); len(unlisted) > 0 {
			return nil, fmt.Errorf("some nodes do not list their data: %v", unlisted)
		}
		for _, k := range list.GetKept() {
			request := &clusterpb.DeleteKeptRequest{NodeId: k.NodeId, Group: k.Group, Name: k.Data.GetName()}
			_, deleteErr := cl.DeleteKept(ctx, request)
			err = errors.Join(err, deleteErr)
		}
		return list, err
	})
	return err
}

// routedClient sends each request to the leader that Cairn publishes. After an error it tries the other machines in
// turn, as client.Router does, because the shard map may come from a node that has fallen silent.
type routedClient struct {
	routes   *client.ShardMap
	id       shard.ID
	machines []Machine
	clients  []Client    // by index in machines
	epoch    shard.Epoch // of the last route that it has followed
	current  int         // index in machines
}

func (c *cairn) dialLeader(id shard.ID) (Client, error) {
	r := &routedClient{routes: c.routes, id: id, machines: c.cluster.public()}
	for _, m := range r.machines {
		client, err := c.cluster.cfg.Dial(m, id)
		if err != nil {
			return nil, errors.Join(err, r.Close())
		}
		r.clients = append(r.clients, client)
	}
	return r, nil
}

func (r *routedClient) send(request func(Client) error) error {
	route := r.routes.Route(r.id)
	ip, _, _ := net.SplitHostPort(route.Leader.Endpoint) // empty if there is no leader
	if i := slices.IndexFunc(r.machines, func(m Machine) bool { return m.IP == ip }); i >= 0 && route.Epoch != r.epoch {
		r.current, r.epoch = i, route.Epoch
	}
	err := request(r.clients[r.current])
	if err != nil {
		r.current = (r.current + 1) % len(r.clients)
	}
	return err
}

// Write implements Client.
func (r *routedClient) Write(ctx context.Context, number int64) (confirmed bool, _ error) {
	err := r.send(func(c Client) (err error) {
		confirmed, err = c.Write(ctx, number)
		return err
	})
	return confirmed, err
}

// Read implements Client.
func (r *routedClient) Read(ctx context.Context, from, to int64) (numbers []int64, _ error) {
	err := r.send(func(c Client) (err error) {
		numbers, err = c.Read(ctx, from, to)
		return err
	})
	return numbers, err
}

// Close implements Client.
func (r *routedClient) Close() (err error) {
	for _, client := range r.clients {
		err = errors.Join(err, client.Close())
	}
	return err
}
