package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/shardstatus"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/membership"
)

func newStatus(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "status",
		Short: "Show whether the cluster keeps its promises, and its nodes",
		Long: `Show whether each shard group and keyspace keeps its promise: that all shards have the working copies
that the policy asks for, and survive the loss that the policy survive names. During a repair, it shows what is
missing, the progress and the time left. The nodes and shard groups follow, and with --ranges the ranges, as the node at
--host sees them now. It queries all other nodes. The last lines name each problem that it finds, and the next step.

  STATE      state of the node in the cluster's records, as in cairn node ls
  REACHABLE  whether the node responded just now, and if not, why
  DETACHED   nodes whose database (storage agent) does not answer: see cairn shard-group show

  LEASE      time left on the leader's lease, and the nodes that support it
             unlimited: the leader is the only voter
             quiescent: the range is idle, so its leader sends no messages
  QPS        requests per second at the leader
  REPLICAS   NODE:INDEX, where INDEX is the last log entry that the replica has applied; ?: the node did not respond
             (learner), (incoming), (outgoing): the replica is being added or removed
             (witness), (observer), (out), (joining): see cairn shard show --help`,
		Example: `  cairn status
  cairn status --check
  cairn status --wait --timeout 10m
  cairn status --ranges --host 10.0.0.2:7400 --certs alice
  cairn status --ranges -o json | jq '.ranges[].leader.node'`,
		Args: cobra.NoArgs,
	}
	cli.DescribeExit(c, cli.ExitOK, "The status was printed. With --check or --wait, all promises are kept.")
	cli.DescribeExit(c, exitNotKept, "With --check or --wait: a promise is not kept, or not known to be.")
	ranges := c.Flags().Bool("ranges", false, "also show the ranges")
	check := c.Flags().Bool("check", false, "exit with code 3 unless all promises are kept")
	wait := c.Flags().Bool("wait", false, "first wait until all promises are kept, and show the progress")
	limit := c.Flags().Duration("timeout", 0, "with --wait, stop waiting after this `DURATION` (default: no limit)")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		if *limit != 0 && !*wait {
			return cli.UsageErrorf("--timeout needs --wait")
		}
		if *wait {
			err := newShardWait(e, cl, out).Kept(cli.WithoutNotices(ctx), "" /* name: all */, *limit)
			if _, stopped := errors.AsType[*await.NotKeptError](err); err != nil && !stopped {
				return err
			}
		}
		ctx, cancel := context.WithTimeout(ctx, cli.StatusTimeout)
		defer cancel()
		kept, err := showStatus(ctx, cl, out, *ranges)
		if err == nil && !kept && (*check || *wait) {
			return cli.ExitErrorf(exitNotKept, "not all promises are kept")
		}
		return err
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

// showStatus prints the status, and reports whether all promises are kept.
func showStatus(ctx context.Context, cl clusterpb.ClusterClient, out printer, ranges bool) (kept bool, _ error) {
	keptData := make(chan []keptView, 1)
	go func() { keptData <- requestKept(ctx, cl) }()
	resp, err := requestDiagnosis(ctx, cl, ranges)
	if err != nil {
		return false, err
	}
	out.nodes = cli.StatusNames(resp)
	v := toStatusView(resp)
	v.PromisesKept = shardstatus.AllKept(resp.Diagnosis.Promises)
	v.Promises = out.toPromiseViews(resp.Diagnosis.Promises)
	v.Problems = toProblemViews(resp.Diagnosis.Problems)
	v.Maintenance = toMaintenanceView(resp.Diagnosis.Maintenance)
	v.Kept = <-keptData
	if out.JSON {
		return v.PromisesKept, out.Encode(v)
	}
	if err := out.promises(resp.Diagnosis.Promises); err != nil {
		return false, err
	}
	if err := out.status(v, ranges); err != nil {
		return false, err
	}
	if err := out.maintenance(resp.Diagnosis.Maintenance); err != nil {
		return false, err
	}
	if err := out.kept(v.Kept); err != nil {
		return false, err
	}
	return v.PromisesKept, out.problems(v.Problems)
}

// statusView is the output of cairn status. Scripts rely on its JSON: fields may only be added.
type statusView struct {
	PromisesKept bool          `json:"promises_kept"` // the verdict of --check
	Promises     []promiseView `json:"promises,omitempty"`

	Nodes  []nodeView  `json:"nodes"`
	Ranges []rangeView `json:"ranges"` // empty without --ranges

	ShardGroups []groupStatusView `json:"shard_groups,omitempty"`
	Problems    []problemView     `json:"problems,omitempty"`
	Kept        []keptView        `json:"kept,omitempty"`
	Maintenance *maintenanceView  `json:"maintenance,omitempty"`
}

type nodeView struct {
	ID        uint64 `json:"id"`
	Name      string `json:"name"`
	Address   string `json:"address"`
	Locality  string `json:"locality"` // region=eu,zone=a
	State     string `json:"state"`    // state of the node's record, as in cairn node ls
	Reachable bool   `json:"reachable"`
	Problem   string `json:"problem"` // why it is not reachable
	Version   string `json:"version"`
	Insecure  bool   `json:"insecure"` // other machines can connect without TLS, or the node has --insecure
}

type rangeView struct {
	name       string
	ID         uint64        `json:"id"`
	Keyspace   string        `json:"keyspace"`
	Start      string        `json:"start"` // non-printable bytes are escaped as in Go: \x00
	End        string        `json:"end"`   // empty: the end of the keyspace
	Generation uint64        `json:"generation"`
	Leader     leaderView    `json:"leader"`
	Lease      leaseView     `json:"lease"`
	QPS        float64       `json:"rate"` // requests per second at the leader; 0 if it did not respond
	Replicas   []replicaView `json:"replicas"`
}

type leaderView struct {
	Node    uint64 `json:"node"` // 0: no known leader
	Address string `json:"address"`
	Term    uint64 `json:"term"`
}

type leaseView struct {
	// LeftMicros is the time left on the lease. It is 0 if the leader has no lease or did not respond, and -1 if the
	// lease never expires because the leader is the only voter.
	LeftMicros int64    `json:"left_micros"`
	Supporters []uint64 `json:"supporters"` // nodes that have promised not to replace the leader
	Quiescent  bool     `json:"resting"`    // the range is idle, so its leader sends no messages
}

type replicaView struct {
	Node    uint64 `json:"node"`
	Replica uint64 `json:"replica"`
	roleView
	Match   uint64 `json:"match"`   // 0 if the leader did not respond
	Applied uint64 `json:"applied"` // 0 if its node did not respond
}

func toStatusView(s *clusterpb.StatusResponse) *statusView {
	v := &statusView{Nodes: []nodeView{}, Ranges: []rangeView{}}
	address := make(map[uint64]string)
	for _, n := range s.Nodes {
		address[n.Node.NodeId] = n.Node.Address
		v.Nodes = append(v.Nodes, nodeView{
			ID:        n.Node.NodeId,
			Name:      n.Node.Name,
			Address:   n.Node.Address,
			Locality:  localityString(n.Node.Locality),
			State:     enumString("NODE_STATE_", n.Node.State.String()),
			Reachable: n.Reachable,
			Problem:   n.Error,
			Version:   n.Node.Version,
			Insecure:  isInsecure(n),
		})
	}
	for _, g := range s.ShardGroups {
		v.ShardGroups = append(v.ShardGroups, toGroupStatusView(g))
	}
	for _, r := range s.Ranges {
		d := r.Descriptor_
		rv := rangeView{
			name:       cli.RangeName(d),
			ID:         d.GetRangeId(),
			Keyspace:   r.Keyspace,
			Start:      keyString(d.GetStart()),
			End:        keyString(d.GetEnd()),
			Generation: d.GetGeneration(),
			Replicas:   []replicaView{},
			Leader:     leaderView{Node: r.LeaderNode, Address: address[r.LeaderNode], Term: r.Term},
			Lease: leaseView{
				LeftMicros: r.Lease.GetLeftMicros(),
				Supporters: append([]uint64{}, r.Lease.GetSupporters()...),
				Quiescent:  r.Lease.GetResting(),
			},
			QPS: math.Round(r.Rate*10) / 10,
		}
		for _, p := range r.Replicas {
			replica := cmp.Or(desc.Replica(d, base.ReplicaID(p.Replica)), &metapb.Replica{Role: p.Role})
			rv.Replicas = append(rv.Replicas, replicaView{Node: p.Node, Replica: p.Replica,
				roleView: toRoleView(d, replica), Match: p.Match, Applied: p.Applied})
		}
		v.Ranges = append(v.Ranges, rv)
	}
	return v
}

func isInsecure(n *clusterpb.NodeEntry) bool {
	if n.Security == clusterpb.Security_SECURITY_UNSPECIFIED { // the node's version predates TLS support
		return n.Reachable && !membership.IsLoopback(n.Node.Address)
	}
	return n.Security == clusterpb.Security_SECURITY_INSECURE
}

func (p printer) insecureNodes(v *statusView) (err error) {
	var ids []uint64
	for _, n := range v.Nodes {
		if n.Insecure {
			ids = append(ids, n.ID)
		}
	}
	if len(ids) > 0 {
		_, err = fmt.Fprintf(p.Writer,
			"\nINSECURE: anyone who can reach %s can read and change everything: see cairn ca init --help\n",
			p.nodes.List(ids))
	}
	return err
}

func (p printer) status(v *statusView, ranges bool) error {
	rows := [][]string{{"NODE", "ID", "ADDRESS", "LOCALITY", "STATE", "VERSION", "REACHABLE"}}
	for _, n := range v.Nodes {
		reachable := "yes"
		switch {
		case n.State == "left" || n.State == "replaced":
			reachable = "-"
		case !n.Reachable:
			reachable = "no: " + p.nodes.WithNames(n.Problem)
		}
		rows = append(rows, []string{
			p.nodes.Name(n.ID), fmt.Sprintf("n%d", n.ID), n.Address, orDash(n.Locality),
			n.State, orDash(n.Version), reachable,
		})
	}
	if err := p.Rows(nil, append(rows, p.groupRows(v.ShardGroups)...)); err != nil {
		return err
	}
	if err := p.ignoredPolicies(v.ShardGroups); err != nil {
		return err
	}
	if err := p.insecureNodes(v); err != nil || !ranges {
		return err
	}
	if _, err := fmt.Fprintln(p.Writer); err != nil {
		return err
	}
	rows = [][]string{{"RANGE", "KEYSPACE", "START", "END", "GENERATION", "LEADER", "TERM", "LEASE", "QPS", "REPLICAS"}}
	for _, r := range v.Ranges {
		leader := "none"
		if r.Leader.Node != 0 {
			leader = p.nodes.Name(r.Leader.Node)
		}
		if strings.Contains(r.name, "/") { // the keys of a shard only encode its number
			r.Start, r.End = "", ""
		}
		rows = append(rows, []string{
			r.name, r.Keyspace, orDash(r.Start), orDash(r.End), fmt.Sprint(r.Generation), leader,
			fmt.Sprint(r.Leader.Term), p.lease(r.Lease), qpsString(r), orDash(p.replicas(r.Replicas)),
		})
	}
	return p.Rows(nil, rows)
}

// lease formats the time left on a lease and the nodes that support it, such as "182ms n2 n3".
func (p printer) lease(l leaseView) string {
	if l.LeftMicros == 0 {
		return "-"
	}
	s := "unlimited"
	if l.LeftMicros > 0 {
		s = (time.Duration(l.LeftMicros) * time.Microsecond).Round(time.Millisecond).String()
	}
	for _, n := range l.Supporters {
		s += " " + p.nodes.Name(n)
	}
	if l.Quiescent {
		s += " quiescent"
	}
	return s
}

// qpsString formats the requests per second at the leader.
func qpsString(r rangeView) string {
	if r.Leader.Node == 0 {
		return "-"
	}
	return strconv.FormatFloat(r.QPS, 'f', 0, 64)
}

// replicas formats the replicas as node:applied, with their roles.
func (p printer) replicas(rs []replicaView) string {
	var parts []string
	for _, r := range rs {
		s := fmt.Sprintf("%s:%d", p.nodes.Name(r.Node), r.Applied)
		if r.Applied == 0 {
			s = p.nodes.Name(r.Node) + ":?" // its node did not respond
		}
		parts = append(parts, s+r.suffix())
	}
	return strings.Join(parts, " ")
}
