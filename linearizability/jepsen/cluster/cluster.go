package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/internal/testnet"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// Config configures a cluster.
type Config struct {
	Nodes  int
	Dir    string // directory for stores and logs; must not contain stores
	Binary string // path of the cairn binary; built into Dir if empty
	// Loopback runs all nodes on the loopback interface. This needs no root privileges, but links cannot be cut.
	Loopback bool
	Database Database
	Topology Topology
	Splits   Splits
	Layout   Layout // it needs a World and a Database
	// SelfElecting replaces shardkv by raftprobe, which elects its own leaders. It needs a World and a Database.
	SelfElecting bool
	// Endurance makes jepsen.Run an endurance run: see docs/contributing/endurance.md. Database must be Agent or empty.
	Endurance bool
	// SmallDisks puts each store on a small file system, which needs root. Database must be empty.
	SmallDisks bool
	// Secure makes the nodes use TLS, and admit new nodes only with a token.
	Secure bool
	// Flags are added to the command line of cairn start.
	Flags []string
	// Policies are set for the whole cluster, each as KEY=VALUE.
	Policies []string
	// World, if set, provides the machines, in virtual time. Dir must then be an absolute path.
	World *virtual.World
	// RoundTrip is the latency between zones. It needs a World.
	RoundTrip time.Duration
	Logger    *slog.Logger

	FailoverMillis *uint64 // the policy failover_after; nil: the default
	// DisturbFormation, if set, injects and heals faults while the nodes start. It needs a World.
	DisturbFormation func(context.Context, *Cluster, *base.Rand) error
	// FirstChores each run once, as soon as some node serves. They need a World.
	FirstChores []func(context.Context, *Cluster, *base.Rand) error
}

// Cluster is a set of nodes that run as processes on this machine. Its methods are safe for concurrent use.
type Cluster struct {
	Dialer
	Nodes        []*Node
	Config       Config
	Machines     []*virtual.Machine // by node index; nil unless time is virtual
	Certs        string             // directory with the credentials of the harness; empty without TLS
	Logger       *slog.Logger
	RangeChanges RangeChangeState

	Group  *ShardGroup // nil without a database
	Audit  *Audit      // nil unless the group has a witness
	Cutter *Cutter     // nil without Config.Splits
	Disks  []Tmpfs     // empty without Config.SmallDisks
	Spare  *Node       // joins only in the nemesis join-one

	// Through these fields, the run, its nemeses and its chores tell each other what to expect.
	FaultsOverlap  atomic.Bool   // concurrent nemeses are active
	FaultFreeSince atomic.Int64  // Unix nanoseconds at which the heal began; 0 during a fault, or if faults overlapped
	Forming        atomic.Bool   // the nemeses of Config.DisturbFormation are being injected
	Rotations      atomic.Int64  // number of attempts to rotate the CA
	LastName       atomic.Int64  // counter from which NewName makes unique names
	AppKeyspace    atomic.Uint64 // keyspace of application clients; 0 if not created yet

	// FailedCreations has the names of the keyspaces whose creation has an unknown outcome. It may take effect even
	// after the drop that follows it.
	FailedCreations sync.Map

	ChoresStarted, ChoresEnded atomic.Int64
	recoveredAt                atomic.Pointer[time.Time] // nil while a fault is active: see HadNoFaultSince

	ClocksWereWrong   atomic.Bool // machine clocks were set wrong; revisions may stay ahead after the correction
	OperationsMeddled atomic.Bool // a nemesis has paused, resumed or cancelled operations that it did not start

	binary      string
	network     *testnet.Network           // nil on the loopback interface, and in virtual time
	links       links                      // nil on the loopback interface
	steps       map[string]int             // occurrences of each log message and file change, by StepName
	signals     map[chan<- struct{}]signal // the channels that have woken loops
	sockets     string                     // directory with short links to the nodes' directories
	clockFaults atomic.Bool                // a nemesis has changed a clock, which then stays wrong

	mu         sync.Mutex
	operations operationCounts
	turns      map[string]int              // see NextTurn
	violations []linearizability.Violation // violated guarantees, see RecordViolation
}

const (
	// startTimeout limits the time until a new cluster has leaders and all replicas.
	startTimeout = 2 * time.Minute
	// PollInterval is the interval between status requests.
	PollInterval = 250 * time.Millisecond
	// StatusTimeout limits a status request. A node waits two seconds for the other nodes.
	StatusTimeout = 5 * time.Second
)

// Start starts a cluster and waits until every range has a leader and its replicas.
func Start(ctx context.Context, cfg Config) (c *Cluster, err error) {
	// Use absolute paths, since the processes may have another working directory.
	cfg.Dir, err = filepath.Abs(cfg.Dir)
	if err == nil {
		err = os.MkdirAll(cfg.Dir, 0o755)
	}
	if err != nil {
		return nil, fmt.Errorf("cluster: %w", err)
	}
	c = &Cluster{Config: cfg, binary: cfg.Binary, Logger: cfg.Logger}
	c.RoundTrip, c.turns = cfg.RoundTrip, map[string]int{}
	if c.binary == "" {
		c.binary, err = c.build(ctx, "cairn")
		if err != nil {
			return nil, err
		}
	}
	started := c // a return with an error sets c to nil before the deferred function runs
	defer func() {
		if err != nil {
			err = errors.Join(err, started.Close())
		}
	}()
	addresses, err := c.createAddresses(ctx, cfg.Loopback, cfg.Nodes+1) // one more for the spare node
	if err != nil {
		return nil, err
	}
	members := addresses[:cfg.Nodes]
	for i, a := range addresses {
		n, err := c.newNode(i, a, cfg.Dir, members)
		if err != nil {
			return nil, err
		}
		if i == cfg.Nodes {
			c.Spare = n
			break
		}
		c.Nodes = append(c.Nodes, n)
	}
	if cfg.Database != "" {
		err = c.addDatabases(ctx, cfg)
	}
	if err == nil && cfg.Endurance {
		err = c.addEnduranceFlags()
	}
	if err != nil {
		return nil, err
	}
	if cfg.Layout.IsSet() {
		c.mountVolumes()
	}
	if err := c.startNodes(ctx); err != nil {
		return nil, err
	}
	if err := c.waitReady(ctx); err != nil {
		return nil, err
	}
	if err := c.setPolicy(ctx); err != nil || cfg.Database == "" || cfg.Layout.IsSet() {
		return c, err
	}
	return c, c.createShardGroup(ctx, cfg)
}

// startNodes starts the first nodes, and obtains the credentials of the harness.
func (c *Cluster) startNodes(ctx context.Context) error {
	if c.Config.Secure {
		token, err := c.Command(ctx, "token", "create", "--bootstrap")
		if err != nil {
			return err
		}
		for _, n := range c.Nodes {
			n.token = strings.TrimSpace(token)
		}
	}
	var err error
	if c.Machines != nil {
		err = c.formCluster(ctx)
	} else {
		for _, n := range c.Nodes {
			err = errors.Join(err, n.Start())
		}
	}
	if err != nil || !c.Config.Secure {
		return err
	}
	return c.LogIn(ctx)
}

// build builds a command of this module into the cluster's directory, and returns its path.
func (c *Cluster) build(ctx context.Context, name string) (string, error) {
	if c.Config.World != nil {
		return filepath.Join(virtual.BinDir, name), nil
	}
	binary := filepath.Join(c.Config.Dir, name)
	cmd := exec.CommandContext(ctx, "go", "build", "-trimpath", "-o", binary, packageOf(name))
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("building %s: %w\n%s", name, err, out)
	}
	return binary, nil
}

// createAddresses returns an address for each node, in its own namespace or on the loopback interface.
func (c *Cluster) createAddresses(ctx context.Context, loopback bool, nodes int) (addresses []string, err error) {
	if c.Config.World != nil {
		return c.addMachines(nodes), nil
	}
	if loopback {
		return freeport.Reserve(nodes)
	}
	c.network, err = testnet.New(nodes)
	if err != nil {
		return nil, err
	}
	c.links = c.network
	for i := range nodes {
		addresses = append(addresses, net.JoinHostPort(c.network.Address(i), nodePort))
	}
	return addresses, nil
}

// nodePort is the port of nodes in namespaces.
const nodePort = "7400"

// newNode returns a node without starting it.
func (c *Cluster) newNode(i int, address, dir string, all []string) (*Node, error) {
	name := fmt.Sprintf("node%d", i+1)
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	n := &Node{
		Name: name, Index: i, IP: host, ClientAddr: address, Dir: filepath.Join(dir, name),
		Log: filepath.Join(dir, name+".log"), binary: c.binary, Store: filepath.Join(dir, name),
	}
	if err := c.mountSmallDisk(n); err != nil {
		return nil, err
	}
	if _, err := os.Stat(n.Dir); err == nil {
		return nil, fmt.Errorf("cluster: %s exists: use an empty directory", n.Dir)
	}
	if c.network != nil {
		n.commandPrefix = c.network.Enter(i)
	}
	if c.Machines != nil {
		n.env = []string{c.Machines[i].Env()}
	}
	n.Args = []string{
		"start", "--store", n.Dir, "--listen", address, "--advertise", address, "--join", strings.Join(all, ","),
		"--bootstrap-expect", fmt.Sprint(len(all)), "--locality", c.locality(i), "--unsafe-testing",
	}
	n.Args = slices.Concat(n.Args, c.securityFlags(), c.Config.Flags)
	return n, nil
}

// waitReady waits until every range has a leader and its initial number of voters.
func (c *Cluster) waitReady(ctx context.Context) error {
	ctx, cancel := c.WithTimeout(ctx, startTimeout)
	defer cancel()
	want := min(len(c.Nodes), 3)
	for {
		st, err := c.Status(ctx, 0 /* node */)
		if err == nil {
			err = checkReplicated(st, want)
		}
		// A node whose clock was corrected takes a few seconds to replace a certificate that is not valid yet.
		for i := 1; i < len(c.Nodes) && err == nil && c.Config.Secure && c.ClocksWereWrong.Load(); i++ {
			_, err = c.Status(ctx, i)
		}
		if err == nil {
			return nil
		}
		if !Sleep(ctx, PollInterval) {
			return fmt.Errorf("cluster not ready after %s: %w; end of a log:\n%s",
				startTimeout, err, lastLines(c.Nodes[0].Log, 10))
		}
	}
}

func checkReplicated(st *clusterpb.StatusResponse, want int) error {
	if len(st.Ranges) == 0 {
		return errors.New("no ranges yet")
	}
	for _, r := range st.Ranges {
		if n := len(r.Descriptor_.GetReplicas()); n < want || r.LeaderNode == 0 {
			return fmt.Errorf("range %d: %d replicas, leader %d", r.Descriptor_.GetRangeId(), n, r.LeaderNode)
		}
	}
	return nil
}

// Status returns the state of the cluster as seen by a node.
func (c *Cluster) Status(ctx context.Context, node int) (st *clusterpb.StatusResponse, err error) {
	err = c.CallNode(ctx, node, StatusTimeout, func(ctx context.Context, cl clusterpb.ClusterClient) (err error) {
		st, err = cl.Status(ctx, &clusterpb.StatusRequest{Ranges: true})
		return err
	})
	return st, err
}

// Leader returns the index of the node that leads the first range of a keyspace, according to the response with the
// highest term.
func (c *Cluster) Leader(ctx context.Context, ks base.KeyspaceID) (int, error) {
	type answer struct {
		term    uint64
		address string
	}
	answers := make(chan answer, len(c.Nodes))
	for i := range c.Nodes {
		go func() {
			var a answer
			if st, err := c.Status(ctx, i); err == nil {
				a.term, a.address = leaderOf(st, ks)
			}
			answers <- a
		}()
	}
	var best answer
	for range c.Nodes {
		if a := <-answers; a.address != "" && a.term > best.term {
			best = a
		}
	}
	for i, n := range c.Nodes {
		if n.ClientAddr == best.address {
			return i, nil
		}
	}
	return -1, fmt.Errorf("no node knows a leader of keyspace %s", ks)
}

func leaderOf(st *clusterpb.StatusResponse, ks base.KeyspaceID) (term uint64, address string) {
	for _, r := range st.Ranges {
		if base.KeyspaceID(r.Descriptor_.GetKeyspaceId()) != ks || r.LeaderNode == 0 {
			continue
		}
		for _, n := range st.Nodes {
			if n.Node.GetNodeId() == r.LeaderNode {
				return r.Term, n.Node.GetAddress()
			}
		}
	}
	return 0, ""
}

// Len returns the number of nodes, without the spare node.
func (c *Cluster) Len() int { return len(c.Nodes) }

// allNodes returns the nodes, including the spare node.
func (c *Cluster) allNodes() []*Node {
	if c.Spare == nil {
		return c.Nodes
	}
	return append(slices.Clone(c.Nodes), c.Spare)
}

// Processes returns all nodes, and the processes of their databases.
func (c *Cluster) Processes() (out []*Node) {
	for _, n := range c.allNodes() {
		out = append(out, n)
		if n.Agent != nil {
			out = append(out, n.Agent)
		}
	}
	return out
}

// All returns the nodes, without the spare node.
func (c *Cluster) All() []*Node { return c.Nodes }

// Kill sends SIGKILL to a node's process, paused or not, and waits for its end.
func (c *Cluster) Kill(i int) error { return c.Nodes[i].End(syscall.SIGKILL) }

// Restart starts a process on a node's store. It does not wait until the node serves.
func (c *Cluster) Restart(_ context.Context, i int) error { return c.Nodes[i].Start() }

// Pause stops a node's process with SIGSTOP.
func (c *Cluster) Pause(i int) error { return c.Nodes[i].SetPaused(true) }

// Resume continues a paused process.
func (c *Cluster) Resume(i int) error { return c.Nodes[i].SetPaused(false) }

// Clients represents all clients as one end of a link.
const Clients = testnet.Clients

// LinkRule describes one direction of a link.
type LinkRule = testnet.LinkRule

// links changes the links between nodes. Either end may be Clients.
type links interface {
	Cut(from, to int) error
	Mend(from, to int) error
	Shape(from, to int, rule LinkRule) error
	Unshape(from, to int) error
}

// errNoNetwork is returned for links of nodes on the loopback interface.
var errNoNetwork = errors.New("links on the loopback interface cannot be changed")

// CanCutLinks reports whether Cut and Shape can work.
func (c *Cluster) CanCutLinks() bool { return c.links != nil }

// Cut drops all packets from one node to another until Mend. Either end may be Clients.
func (c *Cluster) Cut(from, to int) error {
	if c.links == nil {
		return errNoNetwork
	}
	return c.links.Cut(from, to)
}

// Mend restores a link after Cut.
func (c *Cluster) Mend(from, to int) error {
	if c.links == nil {
		return errNoNetwork
	}
	return c.links.Mend(from, to)
}

// Shape adds delay, loss or a bandwidth limit to the link from one node to another until Unshape.
func (c *Cluster) Shape(from, to int, rule LinkRule) error {
	if c.links == nil {
		return errNoNetwork
	}
	return c.links.Shape(from, to, rule)
}

// Unshape restores a link after Shape.
func (c *Cluster) Unshape(from, to int) error {
	if c.links == nil {
		return errNoNetwork
	}
	return c.links.Unshape(from, to)
}

// Findings returns unexpected exits and panics of processes.
func (c *Cluster) Findings() (found []error) {
	for _, n := range c.Processes() {
		found = append(found, n.Problems()...)
	}
	return found
}

// Close kills all processes and removes their network. Logs remain, and so do the stores that are not in memory.
func (c *Cluster) Close() error {
	var errs []error
	for _, n := range c.allNodes() {
		errs = append(errs, n.End(syscall.SIGKILL))
		if n.databaseConn != nil {
			errs = append(errs, n.databaseConn.Close())
		}
	}
	for _, disk := range c.Disks {
		errs = append(errs, syscall.Unmount(disk.dir, syscall.MNT_DETACH))
	}
	if c.Cutter != nil {
		c.Cutter.close()
	}
	if c.Audit != nil {
		c.Audit.stop()
	}
	if c.Group != nil {
		errs = append(errs, c.Group.close())
	}
	if c.network != nil {
		errs = append(errs, c.network.Remove())
	}
	return errors.Join(append(errs, os.RemoveAll(c.sockets))...)
}

// packageOf returns the import path of one of the repository's programs.
func packageOf(program string) string {
	const module = "github.com/cairndb/cairn"
	switch {
	case strings.HasPrefix(program, "cairn"):
		return module + "/cmd/" + program
	case program == "shardkv":
		return module + "/examples/shardkv/cmd/shardkv"
	}
	return module + "/linearizability/cmd/" + program
}

// Names returns the names of nodes.
func (c *Cluster) Names(nodes []int) string {
	var out []string
	for _, i := range nodes {
		out = append(out, c.Nodes[i].Name)
	}
	return strings.Join(out, ", ")
}
