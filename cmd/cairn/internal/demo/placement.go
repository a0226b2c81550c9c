package demo

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/shardstatus"
	"github.com/cairndb/cairn/meta/liveness"
)

// placement is what cairn status knows about the demo's shards at one moment. Its maps are by the name of a node.
type placement struct {
	members   map[string]bool // whether an active node has answered
	lost      map[string]bool // the members that have not answered, even if the cluster has given up on them
	voters    map[string]int  // the complete copies that Cairn has assigned to a node
	replicas  map[string]int  // also counts incomplete copies, and the replicas of Cairn's own ranges
	stored    map[string]int  // the copies that the database on a node reports
	leaders   map[string]int  // those of them that serve clients
	moving    int             // the shards that are gaining or losing a copy
	promise   *clusterpb.Promise
	whyBroken string // the first line of cairn status, unless all promises are kept
}

// observe asks a reachable node for the placement.
func (d *database) observe(ctx context.Context) (p placement, _ error) {
	ctx, cancel := context.WithTimeout(ctx, cli.StatusTimeout)
	defer cancel()
	err := call(d.host(), func(cl clusterpb.ClusterClient) error {
		resp, err := cl.Status(ctx, &clusterpb.StatusRequest{Ranges: true, ShardGroups: true, Problems: true})
		if err == nil {
			p = toPlacement(resp)
		}
		return err
	})
	return p, err
}

func toPlacement(resp *clusterpb.StatusResponse) placement {
	names := cli.StatusNames(resp)
	p := placement{
		members:  map[string]bool{},
		lost:     map[string]bool{},
		voters:   map[string]int{},
		replicas: map[string]int{},
		stored:   map[string]int{},
		leaders:  map[string]int{},
	}
	for _, n := range resp.Nodes {
		if n.Node.State == metapb.NodeState_NODE_STATE_ACTIVE {
			p.members[n.Node.Name] = n.Reachable
		}
		p.lost[n.Node.Name] = !n.Reachable && !liveness.IsFinal(n.Node.State)
	}
	for _, r := range resp.Ranges {
		voters := 0
		for _, replica := range r.Replicas {
			p.replicas[names.Name(replica.Node)]++
			if r.Keyspace == groupName && replica.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
				p.voters[names.Name(replica.Node)]++
				voters++
			}
		}
		if r.Keyspace == groupName && voters < len(r.Replicas) {
			p.moving++
		}
	}
	for _, g := range resp.ShardGroups {
		for _, a := range g.Agents {
			if a.Group == groupName {
				p.stored[names.Name(a.NodeId)], p.leaders[names.Name(a.NodeId)] = int(a.Copies), int(a.Leaders)
			}
		}
	}
	promises := resp.GetDiagnosis().GetPromises()
	if i := slices.IndexFunc(promises, func(p *clusterpb.Promise) bool { return p.Keyspace == groupName }); i >= 0 {
		p.promise = promises[i]
	}
	if !shardstatus.AllKept(promises) {
		p.whyBroken = "the node has no verdict yet"
		if texts := shardstatus.DescribePromises(promises); len(texts) > 0 {
			p.whyBroken = names.WithNames(strings.Join(append([]string{texts[0].Summary}, texts[0].Details...), "\n  "))
		}
	}
	return p
}

// checkKept returns the verdict of cairn status --check.
func (p placement) checkKept() error {
	if p.whyBroken != "" {
		return errors.New(p.whyBroken)
	}
	return nil
}

// checkMembers returns an error unless count nodes are active, and answer.
func (p placement) checkMembers(count int) error {
	answering := 0
	for _, hasAnswered := range p.members {
		if hasAnswered {
			answering++
		}
	}
	if answering != count {
		return fmt.Errorf("%d nodes are active and answer, instead of %d", answering, count)
	}
	return nil
}

// checkLeaders returns an error unless each shard serves clients.
func (p placement) checkLeaders() error {
	if p.promise == nil {
		return errors.New("the node knows no shards")
	}
	leaderless := int(p.promise.Shards)
	for _, count := range p.leaders {
		leaderless -= count
	}
	if leaderless > 0 {
		return errors.New(cli.Plural(leaderless, "shard has", "shards have") + " no leader")
	}
	return nil
}

// summary describes the state in a few words.
func (p placement) summary() string {
	switch promise, repair := p.promise, p.promise.GetRepair(); {
	case promise == nil:
		return "no verdict yet"
	case promise.Unavailable != nil:
		return cli.Plural(int(promise.Unavailable.Count), "shard is", "shards are") + " unavailable"
	case promise.Unknown != nil:
		return cli.Plural(int(promise.Unknown.Count), "shard is", "shards are") + " unaccounted for"
	case repair.GetCopiesDone()+repair.GetCopiesInFlight() > 0:
		return fmt.Sprintf("repair: %d of %d copies rebuilt", repair.CopiesDone, repair.CopiesDone+repair.CopiesMissing)
	case promise.LackingCopies != nil:
		return cli.Plural(int(promise.LackingCopies.Count), "shard lacks", "shards lack") + " a copy"
	case p.moving > 0:
		return "moving " + cli.Plural(p.moving, "copy", "copies")
	case !promise.Kept:
		return "the promise is not kept"
	case p.whyBroken != "":
		return "Cairn's own data is not ready"
	case promise.Survives == "none":
		return "would not survive a failure"
	default:
		return "survives the loss of any " + promise.Survives
	}
}

// table prints the copies of each node, with one row for each change.
type table struct {
	out   io.Writer
	d     *database
	began time.Time
	// planned are nodes that get a column before they start, so that the heading need not be repeated.
	planned []process

	heading, row string // the latest that were printed
	printedAt    time.Time
}

// show prints a row if it differs from the previous one. Unless the row is final, it also obeys rowInterval.
func (t *table) show(p placement, isFinal bool) {
	columns := t.d.list(anyProcess)
	started := namesOf(columns)
	for _, planned := range t.planned {
		if !slices.Contains(started, planned.Name) {
			columns = append(columns, planned)
		}
	}
	slices.SortStableFunc(columns, func(a, b process) int { return cmp.Compare(a.Zone, b.Zone) })
	var zoneLine, nameLine, row string
	for i, c := range columns {
		if i == 0 || c.Zone != columns[i-1].Zone {
			nameLine, row = nameLine+" ", row+" "
			zoneLine = fmt.Sprintf("%-*s zone %s", len(nameLine), zoneLine, c.Zone)
		}
		cell := strconv.Itoa(p.voters[c.Name])
		switch {
		case !slices.Contains(started, c.Name):
			cell = ""
		case c.state.isDead:
			cell = "dead"
		case t.d.isCut(c.Zone):
			cell = "cut"
		case !isRunning(c):
			cell = "down"
		}
		nameLine += " " + c.Name
		row += fmt.Sprintf(" %*s", len(c.Name), cell)
	}
	row += "   " + p.summary()
	if row == t.row || !isFinal && time.Since(t.printedAt) < rowInterval {
		return
	}
	if heading := fmt.Sprintf("%7s%s\n%-7s%s\n", "", zoneLine, "copies", nameLine); heading != t.heading {
		t.heading = heading
		fmt.Fprint(t.out, "\n", heading)
	}
	t.row, t.printedAt = row, time.Now()
	fmt.Fprintf(t.out, "%s%s\n", t.clock(), row)
}

// note prints a line of text between the rows.
func (t *table) note(format string, args ...any) {
	fmt.Fprintf(t.out, "%s  %s\n", t.clock(), fmt.Sprintf(format, args...))
}

func (t *table) clock() string { return fmt.Sprintf("%5.0f s", time.Since(t.began).Seconds()) }
