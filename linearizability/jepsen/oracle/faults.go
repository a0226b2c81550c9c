package oracle

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// Fault is a change that the oracle makes, and never undoes. The nemeses do not tell whom they have struck, so the
// oracle chooses the victims itself.
type Fault struct {
	Name  string
	About string // one line
	Needs []cluster.Capability

	inject func(*oracle, context.Context) error
}

// The names of the faults that a scenario treats specially.
const (
	NewGroup     = "new-group"
	DeadMachine  = "dead-machine"
	DeadDatabase = "dead-database"
)

// exitUnsafe is the exit code with which cairn node safe-to-stop refuses.
const exitUnsafe = 3

var newGroup = Fault{
	Name:   NewGroup,
	About:  "creates the group, which must be healthy when --wait returns; the default is to do that first",
	inject: (*oracle).createGroup,
}

// Faults returns all faults.
func Faults() []Fault {
	agents := []cluster.Capability{cluster.Agents}
	ofDatabase := func(stop func(*oracle, int) error) func(*oracle, context.Context) error {
		return func(o *oracle, _ context.Context) error { return o.stopEach(o.drawVictim(hasAgent), stop) }
	}
	return []Fault{
		newGroup,
		{DeadMachine, "a machine is killed, loses its power, or is cut off", nil,
			func(o *oracle, _ context.Context) error { return o.stopMachines(o.drawVictim(machine.isUp)) }},
		{"dead-zone", "all machines of a zone die", nil,
			func(o *oracle, _ context.Context) error { return o.stopMachines(cluster.OneOf(o.rand, o.zones()...)) }},
		{DeadDatabase, "a database is killed while its node lives", agents, ofDatabase((*oracle).killDatabase)},
		{"hung-database", "a database is paused while its node lives", agents, ofDatabase((*oracle).pauseDatabase)},
		{"hung-data-disk", "the syncs of a database block", agents, ofDatabase((*oracle).stallDatabase)},
		{"all-databases-dead", "all databases are killed, as by a bad version", agents,
			func(o *oracle, _ context.Context) error { return o.stopEach(o.where(hasAgent), (*oracle).killDatabase) }},
		{"trust-status", "if the status is green, a domain that it promises to survive dies", nil,
			(*oracle).trustStatus},
		{"trust-safe-to-stop", "some machines die if safe-to-stop permits that", nil, (*oracle).trustSafeToStop},
	}
}

func hasAgent(m machine) bool { return m.isSound() && m.node.Agent != nil }

// drawVictim returns one of the machines with a property, or none. Before the group exists, it spares the machines
// without which the group could not be healthy.
func (o *oracle) drawVictim(has func(machine) bool) set {
	large := o.where(func(m machine) bool { return m.data == nil })
	candidates := slices.DeleteFunc(o.where(has).indexes(), func(i int) bool {
		return len(o.shards) == 0 && len(o.placements(o.targets()&large&^only(i))) == 0
	})
	if len(candidates) == 0 {
		return 0
	}
	return only(cluster.OneOf(o.rand, candidates...))
}

// stopMachines stops machines, unless that would leave none to ask for the status.
func (o *oracle) stopMachines(victims set) error {
	if up := o.where(machine.isUp); up&^victims != 0 {
		return o.stopEach(victims&up, cluster.OneOf(o.rand, (*oracle).kill, (*oracle).cutPower, (*oracle).isolate))
	}
	return nil
}

func (o *oracle) stopEach(victims set, stop func(*oracle, int) error) error {
	for _, i := range victims.indexes() {
		o.harm.faults++
		for _, s := range o.shards {
			if (s.copies | s.voters.new).has(i) {
				o.harm.lostCopies++
			}
		}
		if err := stop(o, i); err != nil {
			return err
		}
		o.lastFault = time.Now()
		o.cluster.Logger.Info("fault injected", "what", o.machines[i])
	}
	return nil
}

func (o *oracle) kill(i int) error {
	o.machines[i].fault = "killed"
	return o.cluster.Kill(i)
}

func (o *oracle) cutPower(i int) error {
	o.machines[i].fault = "without power"
	return o.cluster.LosePower(i)
}

func (o *oracle) isolate(i int) error {
	eachLink := func(change func(from, to int) error) (err error) {
		for _, peer := range append(cluster.NodesExcept(o.cluster.Len(), []int{i}), cluster.Clients) {
			err = errors.Join(err, change(i, peer), change(peer, i))
		}
		return err
	}
	o.machines[i].fault = "cut off"
	o.machines[i].addHeal(func() error { return eachLink(o.cluster.Mend) })
	return eachLink(o.cluster.Cut)
}

func (o *oracle) killDatabase(i int) error {
	o.machines[i].databaseFault = "killed"
	return o.machines[i].node.Agent.End(syscall.SIGKILL)
}

func (o *oracle) pauseDatabase(i int) error {
	m := &o.machines[i]
	m.databaseFault = "paused"
	m.addHeal(func() error { return m.node.Agent.SetPaused(false) })
	return m.node.Agent.SetPaused(true)
}

func (o *oracle) stallDatabase(i int) error {
	o.machines[i].databaseFault = "hung disk"
	o.machines[i].addHeal(func() error {
		o.cluster.Machines[i].StallDiskOf("")
		return nil
	})
	o.cluster.Machines[i].StallDiskOf(o.machines[i].node.Agent.Program())
	return nil
}

// trustStatus tests a green status by the loss of a domain.
func (o *oracle) trustStatus(ctx context.Context) error {
	cluster.Sleep(ctx, statusDelay-time.Since(o.lastFault))
	if len(o.shards) == 0 || !o.askStatus(ctx).Green {
		return nil
	}
	o.expectSurvival(true)
	o.totals["losses after a green status"]++
	return o.stopMachines(cluster.OneOf(o.rand, o.domains()...))
}

// trustSafeToStop asks whether some machines may stop, and kills the first ones that may. It tries the larger sets
// first, because Cairn should refuse most of them.
func (o *oracle) trustSafeToStop(ctx context.Context) error {
	cluster.Sleep(ctx, statusDelay-time.Since(o.lastFault))
	o.look(ctx) // a repair may have changed the voters meanwhile
	one := func() set { return o.drawVictim(machine.isUp) }
	two := one()
	two |= one()
	for _, victims := range []set{two, cluster.OneOf(o.rand, o.zones()...) & o.where(machine.isUp), one()} {
		var names []string
		for _, i := range victims.indexes() {
			names = append(names, fmt.Sprint("n", o.machines[i].id))
		}
		if len(names) == 0 || len(o.shards) == 0 {
			continue
		}
		_, err := o.cluster.RunCLIAt(ctx, o.anyNode(), "node safe-to-stop %s", strings.Join(names, " "))
		if err == nil {
			o.expectSurvival(true)
			o.totals["losses after safe-to-stop"]++
			return o.stopMachines(victims)
		}
		if cluster.ExitCode(err) == exitUnsafe {
			o.totals["refusals of safe-to-stop"]++
		}
	}
	return nil
}

// createGroup creates the group, checks its first placement, and fills its shards. The machines with a small data
// volume are cordoned meanwhile, so that only a repair or the balancing can fill them.
func (o *oracle) createGroup(ctx context.Context) error {
	if len(o.shards) > 0 {
		return errors.New("the group exists already")
	}
	ctx, cancel := context.WithTimeout(ctx, cluster.OperationTimeout)
	defer cancel()
	if err := o.commandSmallMachines(ctx, "cordon"); err != nil {
		return err
	}
	line := fmt.Sprintf("shard-group create %s --shards %d --wait", cluster.GroupName, o.layout.Shards)
	if _, err := o.cluster.RunCLIAt(ctx, o.anyNode(), "%s", line); err != nil {
		return err
	}
	if err := o.cluster.OpenGroup(ctx); err != nil {
		return err
	}
	for _, id := range o.cluster.Group.Shards {
		o.shards = append(o.shards, &shardState{id: id, lastServed: time.Now()})
	}
	o.look(ctx)
	o.totals["new groups"]++
	for _, s := range o.shards {
		// The marker of one look can miss a copy, for example during a hand-over. So the first voters count too.
		if !o.isHealthy(s) && len(o.placements((s.voters.old|s.voters.new)&o.where(machine.isSound))) == 0 {
			o.violate(lawGreen, "cairn %s has returned, although %s does not keep its promise", line, s.name())
		}
		if err := o.fill(ctx, s); err != nil {
			return err
		}
	}
	o.lastFault = time.Now()
	return o.commandSmallMachines(ctx, "uncordon")
}

func (o *oracle) commandSmallMachines(ctx context.Context, verb string) error {
	for _, m := range o.machines {
		if m.data == nil {
			continue
		}
		if _, err := o.cluster.RunCLIAt(ctx, o.anyNode(), "node %s n%d", verb, m.id); err != nil {
			return err
		}
	}
	return nil
}

// fill gives a shard its size, with data that cannot be compressed.
func (o *oracle) fill(ctx context.Context, s *shardState) error {
	for at := 0; at < o.layout.ShardBytes; at += ballastItemBytes {
		item := &kvpb.Item{Key: fmt.Append(nil, "ballast/", at)}
		item.Value = make([]byte, min(ballastItemBytes, o.layout.ShardBytes-at))
		_, _ = rand.Read(item.Value) // never fails
		err := cluster.Eventually(ctx, func(ctx context.Context) error {
			_, err := o.cluster.Group.KV.Do(ctx, s.id, &kvpb.Txn{Puts: []*kvpb.Item{item}})
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}
