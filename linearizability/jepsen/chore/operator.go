package chore

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// This file runs the table of commands.go. A command that succeeds must have the effect that it claims. A dry run, a
// refused command and an operation that has failed must have none. After any other failure, both are possible.

// script is a sequence of commands on objects that no other chore uses. It ends at its first failure, because the
// failed command may take effect at any later time.
type script struct {
	rows []row
	// undo cleans up after a failure. It is repeated until it succeeds, or until the state equals want.
	undo   row
	finish func(*operator, context.Context) error // runs after the last row, if set
}

// row is a command with its claim. Its strings may contain the variables of an operator, such as $name.
type row struct {
	line      string
	rival     string // a second command that runs at the same time; the claim is about both
	view      view
	want      string // the claim: a regular expression for the whole state of the view after the command
	hasDryRun bool
	refused   bool   // the command must fail, and change nothing
	keep      string // VARIABLE=FIELD: the first value of a JSON field of the output becomes a variable
	// prepare runs before the command. beside runs during the command, whose end cancels the context.
	prepare func(*operator, context.Context) error
	beside  func(*operator, context.Context, *base.Rand)
}

// view reads the state of an object through a random node. The state is the sorted list of the values that pattern
// captures in the JSON output of line, without white space. Without a line, the state is that of readSpareShard.
type view struct {
	line, pattern string
	accuracy      accuracy
}

// accuracy tells what follows if a view contradicts a claim.
type accuracy int

const (
	exact     accuracy = iota // the view is linearizable, and only the script changes it
	unmeddled                 // the claim holds unless a nemesis meddles with operations; the state may also advance
	loose                     // the view lags, or the cluster may undo the change: the claim can only be confirmed
)

// errUnconfirmed means that a claim about a loose view did not come true. Like other failures, this fails a run only
// after the last fault, and only if it happens in each of scriptAttempts.
var errUnconfirmed = errors.New("the claim was not confirmed")

const (
	scriptAttempts = 3
	// confirmTimeout limits the wait for a view. It outlasts a rollback, and the recovery of a shard.
	confirmTimeout = time.Minute
)

// operator is the state of one run of a script.
type operator struct {
	cluster   *cluster.Cluster
	rand      *base.Rand
	vars      map[string]string
	ledger    []string // keys that the spare shard has acknowledged
	written   []string // likewise, but a restore or a recovery may replace these; see checkNothingDeleted
	cancelled bool     // the operator has tried to cancel the operation of the current row
}

// run runs the script, and repeats it after errUnconfirmed. The variable $node names the given node, and $nodes adds
// one node of each other zone. $name is a new name, $file a new path, and $shard the spare shard.
func (s script) run(ctx context.Context, c *cluster.Cluster, r *base.Rand, node *cluster.Node) (err error) {
	var ids []string
	first := min(node.Index, c.Len()-cluster.Zones)
	for _, n := range c.Nodes[first : first+cluster.Zones] { // consecutive nodes are in different zones
		record, err := c.NodeRecord(ctx, n)
		if err != nil {
			return err
		}
		ids = append(ids, fmt.Sprint(record.NodeId))
	}
	for i := 0; i < scriptAttempts && cluster.Sleep(ctx, time.Duration(i)*cluster.ChangeTimeout); i++ {
		o := &operator{cluster: c, rand: r, vars: map[string]string{
			"name":  c.NewName("own"),
			"file":  c.NewPath("own"),
			"node":  ids[node.Index-first],
			"nodes": strings.Join(slices.Sorted(slices.Values(ids)), ","),
			"shard": fmt.Sprint(cluster.GroupName, "/", cluster.SpareShard),
		}}
		if err = o.play(ctx, s); !errors.Is(err, errUnconfirmed) {
			break
		}
	}
	return err
}

func (o *operator) play(ctx context.Context, s script) (err error) {
	for i := 0; i < len(s.rows) && err == nil; i++ {
		cluster.Sleep(ctx, time.Millisecond<<o.rand.Int63n(10)) // spread the script over the faults
		err = o.runRow(ctx, s.rows[i])
	}
	switch {
	case err != nil:
		return errors.Join(err, o.endOperations(ctx), o.undo(ctx, s.undo))
	case s.finish != nil:
		return s.finish(o, ctx)
	}
	return nil
}

func (o *operator) undo(ctx context.Context, row row) error {
	for row.line != "" && ctx.Err() == nil && cluster.OnlyError(o.command(ctx, row.line)) != nil {
		if state, err := o.read(ctx, row.view); err == nil && state == row.want {
			break
		}
		cluster.Sleep(ctx, 2*time.Second)
	}
	return ctx.Err()
}

// runRow runs a command, sometimes after a dry run, and checks its claim.
func (o *operator) runRow(ctx context.Context, row row) error {
	if row.prepare != nil {
		if err := row.prepare(o, ctx); err != nil {
			return err
		}
	}
	before, err := o.read(ctx, row.view)
	if err != nil {
		return err
	}
	if row.hasDryRun && cluster.OneIn(o.rand, 3) {
		_, _ = o.command(ctx, row.line+" --dry-run") // not even a failed dry run may change anything
		if err := o.checkUnchanged(ctx, row, before, "a dry run"); err != nil {
			return err
		}
	}
	out, failure := o.commandWithCompanion(ctx, row)
	switch code := cluster.ExitCode(failure); {
	case row.refused && code == 0:
		return o.contradiction(row, "got a success, want a refusal")
	case row.refused, code == cluster.ExitUnsuccessful && o.cancelled:
		return o.checkUnchanged(ctx, row, before, "a refusal or a cancellation")
	case code != 0 && row.rival != "": // one of the two commands may have taken effect
		return failure
	case code == cluster.ExitUnsuccessful && row.view.accuracy == exact:
		return errors.Join(failure, o.checkUnchanged(ctx, row, before, "a failed operation"))
	case code != 0 && row.view.accuracy == exact:
		if after, err := o.read(ctx, row.view); err == nil && after != before && !o.holds(row, after) {
			return wrongf("%v; the state went from %q to %q, want %q or no change", failure, before, after, row.want)
		}
		return failure
	case code != 0 && row.view.accuracy == loose:
		return errors.Join(failure, errUnconfirmed) // the balancer may have been in the way
	case code != 0:
		return failure
	}
	variable, field, _ := strings.Cut(row.keep, "=")
	if kept := regexp.MustCompile(`"` + field + `":"?([\w-]+)`).FindStringSubmatch(out); kept != nil {
		o.vars[variable] = kept[1]
	}
	if err := o.checkClaim(ctx, row); err != nil || row.view.line != "" {
		return err
	}
	if err := o.checkNothingDeleted(ctx); err != nil { // a nemesis may have destroyed the last copy
		return fmt.Errorf("%w: cairn %s: %v", errUnconfirmed, o.expand(row.line), err)
	}
	return nil
}

func (o *operator) commandWithCompanion(ctx context.Context, row row) (string, error) {
	o.cancelled = false
	var companion sync.WaitGroup
	defer companion.Wait()
	running, stop := context.WithCancel(ctx)
	defer stop()
	if row.beside != nil {
		r := base.NewRand(o.rand.Uint64())
		companion.Go(func() { row.beside(o, running, r) })
	}
	if row.rival != "" {
		return "", o.race(ctx, row.line, row.rival)
	}
	return o.command(ctx, row.line)
}

// race runs commands at the same time. The cluster may refuse the loser, so a command that fails is repeated alone.
func (o *operator) race(ctx context.Context, lines ...string) error {
	errs := make([]error, len(lines))
	var all sync.WaitGroup
	for i, line := range lines {
		racer := &operator{cluster: o.cluster, rand: base.NewRand(o.rand.Uint64()), vars: o.vars}
		all.Go(func() { _, errs[i] = racer.command(ctx, line) })
	}
	all.Wait()
	for i, line := range lines {
		if errs[i] != nil {
			_, errs[i] = o.command(ctx, line)
		}
	}
	return errors.Join(errs...)
}

func (o *operator) checkClaim(ctx context.Context, row row) error {
	deadline := time.Now().Add(o.cluster.ScaleTimeout(confirmTimeout))
	backoff := base.Backoff{Min: 100 * time.Millisecond, Max: 4 * time.Second}
	for pause := backoff.Min; ; pause = backoff.Next(pause) {
		state, err := o.read(ctx, row.view)
		if err != nil || o.holds(row, state) {
			return err
		}
		if row.view.accuracy != loose || time.Now().After(deadline) || !cluster.Sleep(ctx, pause) {
			return o.contradiction(row, "got the state %q after a success, want %q", state, o.expand(row.want))
		}
	}
}

// checkUnchanged checks that a command has had no effect. A view that is not exact may change for other reasons, so it
// must only not have reached the claimed state.
func (o *operator) checkUnchanged(ctx context.Context, row row, before, outcome string) error {
	after, err := o.read(ctx, row.view)
	if err == nil && after != before && (row.view.accuracy == exact || o.holds(row, after) && !o.holds(row, before)) {
		return o.contradiction(row, "%s has changed the state from %q to %q", outcome, before, after)
	}
	return err
}

func (o *operator) contradiction(row row, format string, args ...any) error {
	what := fmt.Sprintf("cairn %s: %s", o.expand(row.line), fmt.Sprintf(format, args...))
	if row.view.accuracy == loose || row.view.accuracy == unmeddled && o.cluster.OperationsMeddled.Load() {
		return fmt.Errorf("%w: %s", errUnconfirmed, what)
	}
	return wrongf("%s", what)
}

func (o *operator) holds(row row, state string) bool {
	return regexp.MustCompile("^(?:" + o.expand(row.want) + ")$").MatchString(state)
}

// read returns the state of a view. It retries, because some nodes may be down.
func (o *operator) read(ctx context.Context, v view) (string, error) {
	ctx, cancel := o.cluster.WithTimeout(cluster.RequireCurrent(ctx), confirmTimeout)
	defer cancel()
	if v.line == "" {
		return o.readSpareShard(ctx)
	}
	out, err := o.command(ctx, v.line)
	for ; err != nil || strings.Contains(out, `"remembered":true`); out, err = o.command(ctx, v.line) {
		if !cluster.Sleep(ctx, time.Second) {
			return "", errors.Join(err, ctx.Err())
		}
	}
	var values []string
	for _, match := range regexp.MustCompile(o.expand(v.pattern)).FindAllStringSubmatch(out, -1) {
		values = append(values, strings.Split(match[1], ",")...)
	}
	slices.Sort(values)
	return strings.Join(values, ","), nil
}

// command runs a command through a random node, and returns its JSON output without white space.
func (o *operator) command(ctx context.Context, line string) (string, error) {
	out, err := o.cluster.RunCLI(ctx, o.rand, "%s -o json", o.expand(line))
	return strings.Join(strings.Fields(out), ""), err
}

func (o *operator) expand(text string) string {
	return os.Expand(text, func(name string) string { return o.vars[name] })
}

// endOperations cancels the operations on the objects of the script, and waits until they have ended.
func (o *operator) endOperations(ctx context.Context) error {
	return cluster.Eventually(ctx, func(ctx context.Context) error {
		ops, err := o.cluster.RunningOperations(ctx)
		for _, op := range ops {
			if o.owns(op) && !cluster.OperationEnded(op) {
				err = errors.Join(err, o.cluster.CancelOperation(ctx, op.OpId), errors.New(cluster.OpText(op)))
			}
		}
		return err
	})
}

func (o *operator) owns(op *metapb.Operation) bool {
	return op.Rollout.GetDocument() == o.vars["name"] || fmt.Sprint(op.RangeId) == o.vars["range"] ||
		op.Replacement != nil && o.vars["repository"] != ""
}
