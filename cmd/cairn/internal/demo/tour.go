package demo

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/internal/platform"
)

// The tour spares the first node and its zone, so that the console stays reachable.
const (
	doomedNode = "demo5"
	doomedZone = "c"
	// writesDuringCut is the number of writes that the other zones must acknowledge after the failover.
	writesDuringCut = 300
	// badDelay is the bad value of shardkv's commit_delay, which makes each write wait for up to that time.
	badDelay = 400 * time.Millisecond
)

var badSetting = "commit_delay: " + badDelay.String()

// exitTourFailed is the exit code of a tour in which a step has not reached its goal.
const exitTourFailed = 4

// tour takes a database through growth and failures, and checks the outcome of each.
type tour struct {
	*embedded
	table   *table
	clients *load
	seen    report // by the clients during the current step
}

type step struct {
	name, action string
	run          func(context.Context) error
}

// runTour runs all steps, each for at most stepTimeout, and prints what the clients saw.
func (d *embedded) runTour(ctx context.Context, out io.Writer, stepTimeout time.Duration) error {
	t := &tour{embedded: d, table: &table{out: out, d: d.database, began: time.Now()}}
	for i, zone := range zones {
		t.table.planned = append(t.table.planned, process{Name: fmt.Sprint("demo", databaseNodes+i+1), Zone: zone})
	}
	fmt.Fprintf(out, "A database starts with %d shards, in 3 copies each, on %d nodes. Watch it at http://%s/\n"+
		"Clients write 200 keys a second, and read every acknowledged write back.\n",
		shardCount, databaseNodes, d.list(anyProcess)[0].Host)
	if _, err := platform.ConnectionOwners(nil); err != nil {
		return fmt.Errorf("the tour could not cut a zone off: %w", err)
	}
	if err := t.start(ctx); err != nil {
		return t.failure(ctx, "the start", err)
	}
	defer t.clients.stop()
	steps := []step{
		{"Grow the cluster", "add a node to each zone", t.grow},
		{"Lose a node", "kill -9 " + doomedNode + ", for good", t.loseNode},
		{"Repair", "rebuild its copies after " + replaceAfter + " (the default is 5m)", t.repair},
		{"Lose a zone", "cut zone " + doomedZone + " off from the network, and then reconnect it", t.loseZone},
		{"Roll out a bad setting", badSetting, t.rollOutBadSetting},
	}
	rows := [][]string{{"What the clients saw", "acknowledged writes", "lost", "failed requests", "longest pause"}}
	var total report
	var err error
	for i := 0; i < len(steps) && err == nil; i++ {
		fmt.Fprintf(out, "\n%d. %s: %s\n", i+1, steps[i].name, steps[i].action)
		err = t.failure(ctx, fmt.Sprintf("step %d (%s)", i+1, steps[i].name), t.take(ctx, steps[i], stepTimeout))
		rows = append(rows, t.seen.row(fmt.Sprintf("%d. %s", i+1, steps[i].name)))
		total.add(t.seen)
		err = cmp.Or(total.verdict(), err)
	}
	fmt.Fprintln(out)
	for _, r := range rows {
		fmt.Fprintf(out, "%-26s %20s %6s %17s %15s\n", r[0], r[1], r[2], r[3], r[4])
	}
	if err == nil {
		fmt.Fprintf(out,
			"\nPASSED in %.0f s: all %d acknowledged writes were read back, and each shard has its 3 copies.\n",
			time.Since(t.table.began).Seconds(), total.Acknowledged)
	}
	return err
}

func (t *tour) start(ctx context.Context) (err error) {
	if err := t.createShards(ctx, &metapb.ShardGroup{Shards: shardCount}); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if err := t.await(ctx, placement.checkKept); err != nil {
		return err
	}
	t.clients, err = t.startLoad()
	return err
}

// failure turns the error of a step into the result of the tour. A tour that was interrupted has not passed.
func (t *tour) failure(ctx context.Context, name string, err error) error {
	if err == nil {
		return nil
	}
	return cli.ExitErrorf(exitTourFailed, "THE TOUR FAILED at %s: %v", name, cmp.Or(context.Cause(ctx), err))
}

// take runs a step, and then lets the clients read all their writes.
func (t *tour) take(ctx context.Context, s step, timeout time.Duration) error {
	t.seen = report{}
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	err := s.run(limited)
	if err == nil {
		err = t.checkWrites(limited)
	} else {
		last, cancel := context.WithTimeout(ctx, lastReportTimeout)
		defer cancel()
		err = errors.Join(err, t.checkWrites(last))
	}
	if err != nil && limited.Err() != nil {
		return fmt.Errorf("not finished after %s: %w", timeout, err)
	}
	if err == nil && t.seen.Acknowledged == 0 {
		return errors.New("no write was acknowledged")
	}
	return err
}

func (t *tour) checkWrites(ctx context.Context) error {
	r, err := t.clients.check(ctx)
	t.seen.add(r)
	return err
}

// await shows the placement until it passes all checks.
func (t *tour) await(ctx context.Context, checks ...func(placement) error) error {
	return retryEvery(ctx, observeInterval, func() error {
		p, err := t.observe(ctx)
		if err != nil {
			return err
		}
		for _, check := range checks {
			err = cmp.Or(err, check(p))
		}
		t.table.show(p, err == nil)
		return err
	})
}

func (t *tour) grow(ctx context.Context) error {
	for _, zone := range zones {
		if _, err := t.add(zone); err != nil {
			return err
		}
	}
	const share = shardCount * 3 / maxNodes
	return t.await(ctx, placement.checkKept, func(p placement) error {
		for _, name := range namesOf(t.list(anyProcess)) {
			// The balancer tolerates a difference of one copy.
			if got := p.voters[name]; got < share-1 || got > share+1 || p.stored[name] < got {
				return fmt.Errorf("%s has %d of its %d copies, and its share is %d", name, p.stored[name], got, share)
			}
		}
		if p.moving > 0 {
			return errors.New("copies are still moving")
		}
		return nil
	})
}

func (t *tour) loseNode(ctx context.Context) error {
	var before placement
	err := t.await(ctx, func(p placement) error {
		before = p
		if p.leaders[doomedNode] == 0 {
			return fmt.Errorf("%s leads no shard, so its loss would show no failover", doomedNode)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := t.kill(doomedNode, true /* forGood */); err != nil {
		return err
	}
	err = t.await(ctx, placement.checkLeaders, isLost(doomedNode), func(p placement) error {
		if p.voters[doomedNode] == 0 { // on a busy machine, the whole repair can fall between two looks
			return nil
		}
		return lacksCopies(p)
	})
	if err != nil {
		return err
	}
	t.table.note("other nodes have taken over the %s that %s led",
		cli.Plural(before.leaders[doomedNode], "shard", "shards"), doomedNode)
	return nil
}

func (t *tour) repair(ctx context.Context) error {
	err := t.await(ctx, placement.checkKept, func(p placement) error {
		if count := p.replicas[doomedNode]; count > 0 {
			return fmt.Errorf("%d copies are still assigned to %s", count, doomedNode)
		}
		return nil
	})
	if err != nil {
		return err
	}
	return t.retryCommand(ctx, io.Discard, "node", "rm", doomedNode, "--yes-it-is-dead", doomedNode)
}

func (t *tour) loseZone(ctx context.Context) error {
	// With the default, Cairn waits for the zone, instead of crowding its copies into the other two.
	if err := t.retryCommand(ctx, io.Discard, "policy", "set", "replace_after=default"); err != nil {
		return err
	}
	if err := t.network.cutOff(doomedZone); err != nil {
		return err
	}
	checks := []func(placement) error{placement.checkLeaders, lacksCopies}
	for _, p := range t.list(func(p process) bool { return p.Zone == doomedZone }) {
		checks = append(checks, isLost(p.Name))
	}
	if err := t.await(ctx, checks...); err != nil {
		return err
	}
	if err := t.checkWrites(ctx); err != nil {
		return err
	}
	goal := t.seen.Acknowledged + writesDuringCut
	err := retryEvery(ctx, time.Second, func() error {
		err := t.checkWrites(ctx)
		if err == nil && t.seen.Acknowledged < goal {
			return errors.New("the other zones acknowledge too few writes")
		}
		return err
	})
	if err != nil {
		return err
	}
	t.table.note("the other two zones serve all %d shards; reconnecting zone %s", shardCount, doomedZone)
	t.network.heal()
	return t.await(ctx, placement.checkKept, func(p placement) error {
		for _, name := range namesOf(t.list(isRunning)) {
			if p.leaders[name] == 0 {
				return fmt.Errorf("%s does not lead a shard again", name)
			}
		}
		return nil
	})
}

// rollOutBadSetting leaves it to the gates of the rollout to notice the harm.
func (t *tour) rollOutBadSetting(ctx context.Context) error {
	file := filepath.Join(t.dir, "settings.yaml")
	if err := os.WriteFile(file, []byte(badSetting), 0o600); err != nil {
		return err
	}
	if err := t.command(ctx, io.Discard, "config", "set", groupName, "--file", file); err != nil {
		return err
	}
	var started struct{ ID uint64 }
	if err := t.decode(ctx, &started, "config", "rollout", groupName, "--settle", "3s", "--bake", "6s"); err != nil {
		return err
	}
	op, err := t.followRollout(ctx, started.ID)
	if err != nil {
		return err
	}
	if r := op.Rollout; op.State != metapb.OperationState_OPERATION_STATE_FAILED || !r.Reverting {
		return fmt.Errorf("the setting was not rolled back: %s", op.Outcome)
	}
	if err := retryEvery(ctx, observeInterval, func() error { return t.checkSettings(ctx) }); err != nil {
		return err
	}
	if err := retryEvery(ctx, time.Second, func() error { return t.checkSpeed(ctx) }); err != nil {
		return err
	}
	t.table.note("rolled back: all %d nodes have the old value, and writes are fast again", len(t.list(isRunning)))
	return t.await(ctx, placement.checkKept)
}

// followRollout prints which nodes get the change, and why a gate has failed. It returns the finished operation.
func (t *tour) followRollout(ctx context.Context, id uint64) (last *metapb.Operation, _ error) {
	err := call(t.host(), func(cl clusterpb.ClusterClient) (err error) {
		names, shown := cli.FetchDirectory(ctx, cl), ""
		last, err = await.Operation(ctx, cl, id, 0 /* limit */, func(op *metapb.Operation) {
			var batch []uint64
			for _, n := range op.Rollout.Batch {
				batch = append(batch, n.NodeId)
			}
			line := ""
			if op.Rollout.Failure != "" {
				line = "a gate has failed: " + op.Rollout.Failure
			} else if op.Rollout.Phase == metapb.RolloutPhase_ROLLOUT_PHASE_BAKING {
				line = "trying it on " + names.List(batch) + ", while Cairn measures the clients' latency"
			}
			if line != "" && line != shown {
				shown = line
				t.table.note("%s", names.WithNames(line))
			}
		})
		return err
	})
	return last, err
}

// checkSettings returns an error unless all nodes report the settings with which they have started.
func (t *tour) checkSettings(ctx context.Context) error {
	var status struct {
		Nodes []struct {
			Name    string
			Version uint64
		}
	}
	// The command fails if a node is unreachable, or has refused its settings.
	if err := t.decode(ctx, &status, "config", "status", groupName); err != nil {
		return err
	}
	for _, n := range status.Nodes {
		if n.Version != 0 {
			return fmt.Errorf("%s still has the bad setting", n.Name)
		}
	}
	if want := len(t.list(isRunning)); len(status.Nodes) != want {
		return fmt.Errorf("%d nodes report their settings, instead of %d", len(status.Nodes), want)
	}
	return nil
}

// checkSpeed returns an error unless the writes since the previous report prove that no leader delays them.
func (t *tour) checkSpeed(ctx context.Context) error {
	const enough = 5 * shardCount // writes, so that each leader gets some that would wait for over half of badDelay
	r, err := t.clients.check(ctx)
	t.seen.add(r)
	if err == nil && (r.Acknowledged < enough || r.LongestPause > badDelay/2) {
		return fmt.Errorf("writes are still slow after the rollback: %s", &r)
	}
	return err
}

// decode runs a command of cairn, and decodes its JSON output.
func (t *tour) decode(ctx context.Context, result any, args ...string) error {
	var out bytes.Buffer
	if err := t.command(ctx, &out, slices.Concat(args, []string{"-o", "json"})...); err != nil {
		return err
	}
	return json.Unmarshal(out.Bytes(), result)
}

// isLost returns a check that a member of the cluster does not answer.
func isLost(node string) func(placement) error {
	return func(p placement) error {
		if !p.lost[node] {
			return fmt.Errorf("the cluster does not miss %s", node)
		}
		return nil
	}
}

// lacksCopies checks that the verdict has noticed a loss, and that all shards accept writes nevertheless.
func lacksCopies(p placement) error {
	if p.promise.GetLackingCopies() == nil || p.promise.Unavailable != nil || p.promise.Unknown != nil {
		return fmt.Errorf("the shards should serve with two copies, but the verdict is: %s", p.summary())
	}
	return nil
}

func (r *report) row(name string) []string {
	pause := fmt.Sprintf("%.2f s", r.LongestPause.Seconds())
	return []string{name, fmt.Sprint(r.Acknowledged), fmt.Sprint(len(r.Lost)), fmt.Sprint(r.Failed), pause}
}
