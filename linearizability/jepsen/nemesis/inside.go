package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/instrument/hook"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// A fault from outside rarely makes one particular call fail. These nemeses strike inside the programs instead. They
// choose places in the code rather than moments, so a call that runs once fails as often as one that runs all the time.

// The names of the nemeses that strike inside the programs, and that any cluster in virtual time can run.
const (
	FailCalls      = "fail-calls"
	HoldGoroutines = "hold-goroutines"
	EngineErrors   = "engine-errors"
)

// Inside returns the nemeses that strike inside the programs. Each must be the last of its round, because it may also
// disturb the calls of other nemeses.
func Inside() []Nemesis {
	needs := []cluster.Capability{cluster.Virtual}
	return []Nemesis{
		{Name: FailCalls, Class: insideClass, Needs: needs, Begin: failCalls,
			About: "single calls to ranges, peers and the database fail, hang, lose their response or arrive late"},
		{Name: HoldGoroutines, Class: insideClass, Needs: needs, Begin: holdGoroutines,
			About: "single goroutines stop for seconds at random places"},
		{Name: EngineErrors, Class: insideClass, Needs: needs, Begin: breakNode("engine", failEngine),
			About: "single calls of a node's storage engine fail; the node is restarted whenever it exits"},
		// This nemesis restarts only a process that has exited, and shardkv keeps running after an error of its disk.
		{Name: "disk-errors", Class: insideClass, Needs: append(needs, cluster.NoDatabase),
			Begin: breakNode("disk", failDisk),
			About: "single system calls of a node fail, or read a wrong bit; the node is restarted whenever it exits"},
	}
}

const (
	// longestCallFault limits how long a place keeps failing, a call hangs, and a late call is delayed.
	longestCallFault = 4 * time.Second
	// restartPause is the interval at which breakNode restarts a node. exitTimeout is the time that a node gets to exit
	// after its last error.
	restartPause = time.Second
	exitTimeout  = 5 * time.Second
)

var errInjected = errors.New("injected fault")

// places decides which calls fail. Visit n of a place fails with probability 1/(n*oneIn). Sometimes the place then
// keeps failing, so that its caller runs out of retries.
type places struct {
	world  *virtual.World
	oneIn  int
	visits map[placeKey]*placeVisits
}

type placeKey struct {
	calls uint64
	name  string
}

type placeVisits struct {
	count      int
	failsUntil time.Duration
}

func newPlaces(c *cluster.Cluster, oneIn int) *places {
	return &places{world: c.Config.World, oneIn: oneIn, visits: map[placeKey]*placeVisits{}}
}

func (p *places) fails(name string) bool {
	key, now := placeKey{p.world.Place(), name}, p.world.Elapsed()
	v := p.visits[key]
	if v == nil {
		v = &placeVisits{}
		p.visits[key] = v
	}
	v.count++
	if now >= v.failsUntil && rand.IntN(v.count*p.oneIn) != 0 {
		return false
	}
	if now >= v.failsUntil && rand.IntN(8) == 0 {
		v.failsUntil = now + randomDelay()
	}
	return true
}

// randomDelay draws a time of up to longestCallFault, in which each order of magnitude is equally likely.
func randomDelay() time.Duration { return 1 + rand.N(longestCallFault>>rand.IntN(10)) }

// onCall adds a source of faults to hook.OnCall. Sources must be removed in the reverse order.
func onCall(draw func(hook.Contract, string) hook.Fault) (remove func()) {
	previous := hook.OnCall
	hook.OnCall = func(c hook.Contract, name string) hook.Fault {
		if fault := draw(c, name); fault != nil || previous == nil {
			return fault
		}
		return previous(c, name)
	}
	return func() { hook.OnCall = previous }
}

// effect tells when a call that fails takes effect nevertheless.
type effect string

const (
	noEffect     effect = "without an effect"
	effectBefore effect = "after its effect"
	effectLater  effect = "before its effect"
)

// callFailure is a way in which a contract permits a call to fail.
type callFailure struct {
	err    error
	effect effect
}

// permittedFailures returns the failures of a call. fromClient tells whether its caller is outside the cluster.
func permittedFailures(contract hook.Contract, name string, fromClient bool) []callFailure {
	// The cause of an ambiguous outcome may be an error that, on its own, promises that the call had no effect.
	causes := []error{errInjected, base.ErrStopped, &base.NotLeader{}}
	ambiguous := &base.Ambiguous{Cause: causes[rand.IntN(len(causes))]}
	unavailable := status.Error(codes.Unavailable, errInjected.Error())
	switch {
	case contract == hook.Read:
		return []callFailure{{&base.NotLeader{}, noEffect}}
	case contract == hook.Write:
		return []callFailure{
			{&base.NotLeader{}, noEffect}, {&base.Throttled{What: "injected", RetryAfter: time.Millisecond}, noEffect},
			{ambiguous, noEffect}, {ambiguous, effectBefore}, {ambiguous, effectBefore}, {ambiguous, effectLater},
		}
	// A client asks gRPC whether its request was sent, so only the network can delay it: see LateClients. The socket
	// of an agent delays nothing.
	case contract == hook.RPC && (fromClient || strings.Contains(name, ".Agent/")):
		return []callFailure{{unavailable, noEffect}, {unavailable, effectBefore}}
	case contract == hook.RPC:
		return []callFailure{{unavailable, noEffect}, {unavailable, effectBefore}, {unavailable, effectLater}}
	case contract == hook.Stream:
		return []callFailure{{unavailable, noEffect}}
	case contract == hook.Storage:
		return []callFailure{{errInjected, noEffect}, {errInjected, effectBefore}}
	}
	return nil
}

// failCalls makes calls fail in all processes, including the clients. The heal waits for the calls that hang or are
// late.
func failCalls(_ context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	p, world := newPlaces(c, cluster.OneOf(r, 2, 3, 6, 12)), c.Config.World
	var busyUntil time.Duration
	delay := func() time.Duration {
		d := randomDelay()
		busyUntil = max(busyUntil, world.Elapsed()+d)
		return d
	}
	remove := onCall(func(contract hook.Contract, name string) hook.Fault {
		fromClient := world.Current().Machine() == world.Home()
		// A broken stream between nodes costs all of its calls, and a new connection.
		isSpared := contract == hook.Stream && !fromClient && rand.IntN(4) != 0
		if contract == hook.Engine || isSpared || !p.fails(name) {
			return nil
		}
		failures := permittedFailures(contract, name, fromClient)
		failure := failures[rand.IntN(len(failures))]
		world.Note(fmt.Sprintf("injected: %s fails %s (%v), in %s",
			name, failure.effect, failure.err, cluster.Callers()))
		return func(ctx context.Context, call func(context.Context)) error {
			return failure.inject(ctx, contract, call, delay)
		}
	})
	return fmt.Sprintf("one place in %d fails", p.oneIn), func(ctx context.Context) error {
		remove()
		cluster.Sleep(ctx, busyUntil-world.Elapsed())
		return nil
	}, nil
}

// inject replaces a call by the failure. The error takes a moment, and sometimes as long as ctx permits.
func (f callFailure) inject(
	ctx context.Context, contract hook.Contract, call func(context.Context), delay func() time.Duration,
) error {
	switch f.effect {
	case effectBefore:
		call(ctx)
	case effectLater:
		late := context.Background() // the values of a write's context, such as its memory, end with the call
		if contract == hook.RPC {
			late = context.WithoutCancel(ctx) // keeps the headers
		}
		time.AfterFunc(delay(), func() {
			late, cancel := context.WithTimeout(late, time.Second)
			defer cancel()
			call(late)
		})
	}
	wait := time.Millisecond
	if rand.IntN(4) == 0 {
		wait = delay()
	}
	switch {
	case ctx == nil || cluster.Sleep(ctx, wait):
		return f.err
	case contract == hook.Write:
		return &base.Ambiguous{Cause: ctx.Err()}
	case contract == hook.RPC || contract == hook.Stream:
		return status.FromContextError(ctx.Err()).Err()
	}
	return ctx.Err()
}

func holdGoroutines(_ context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	oneIn := cluster.OneOf[uint32](r, 50, 200, 800)
	set := func(oneIn uint32) {
		for _, m := range c.Machines {
			m.HoldGoroutines(oneIn)
		}
	}
	set(oneIn)
	return fmt.Sprintf("one place in %d holds its goroutine", oneIn), func(ctx context.Context) error {
		set(0)
		cluster.Sleep(ctx, virtual.LongestHold)
		return nil
	}, nil
}

// breakNode returns a nemesis under which a part of one node fails. start makes the part fail whenever fails returns
// true. The node may exit, and is then restarted as by systemd, so that its start meets errors too.
func breakNode(part string, start func(m *virtual.Machine, fails func() bool) (stop func())) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		n, p := cluster.OneOf(r, c.Nodes...), newPlaces(c, cluster.OneOf(r, 10, 30, 90))
		stop := start(c.Machines[n.Index], func() bool {
			current := p.world.Current()
			if current.Machine() != c.Machines[n.Index] || !cluster.IsMember(current) || !p.fails(part) {
				return false
			}
			p.world.Note(fmt.Sprintf("injected: the %s fails, in %s", part, cluster.Callers()))
			return true
		})
		stopRestarts := n.RestartAfterExits(context.WithoutCancel(ctx), restartPause)
		return fmt.Sprintf("the %s of %s fails at one place in %d", part, n.Name, p.oneIn),
			func(ctx context.Context) error {
				stop()
				// A node that fails while it starts closes its store before it exits, and so waits for its disk.
				c.Machines[n.Index].StallDisk(false)
				cluster.Sleep(ctx, exitTimeout)
				return stopRestarts()
			}, nil
	}
}

func failEngine(_ *virtual.Machine, fails func() bool) (stop func()) {
	return onCall(func(contract hook.Contract, _ string) hook.Fault {
		if contract != hook.Engine || !fails() {
			return nil
		}
		return func(context.Context, func(context.Context)) error { return errInjected }
	})
}

func failDisk(m *virtual.Machine, fails func() bool) (stop func()) {
	m.FailDisk(fails)
	return func() { m.FailDisk(nil) }
}
