package rollout_test

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"google.golang.org/protobuf/encoding/prototext"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/rollout"
)

// TestStories runs the dialogues in testdata/stories, under the invariants of rules_test.go. A dialogue is `cluster
// nodes=N`, which creates a new cluster, or `do`, followed by one action per line (see act). It prints what happened,
// and what the rollouts then wait for.
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata/stories", func(t *testing.T, path string) {
		var w *world
		datadriven.RunTest(t, path, func(t *testing.T, c *datadriven.TestData) string {
			if c.Cmd == "cluster" {
				var nodes int
				c.ScanArgs(t, "nodes", &nodes)
				w = newWorld(1, nodes)
			}
			w.log.Reset()
			for line := range strings.Lines(c.Input) {
				verb, rest, _ := strings.Cut(strings.TrimSpace(line), " ")
				if err := w.act(verb, rest); errors.As(err, new(*base.Refused)) {
					w.logf("refused: %v", err)
				} else if err != nil {
					c.Fatalf(t, "%s: %v", line, err)
				}
			}
			if w.violation != "" {
				c.Fatalf(t, "%s", &w.log)
			}
			for _, p := range w.waiting() {
				if p.Waiting != "" && w.leader().read == w.sys {
					w.logf("op %d waits: %s", p.OpId, p.Waiting)
				}
			}
			return w.log.String()
		})
	})
}

// act carries out an action of a story.
func (w *world) act(verb, rest string) error {
	first, second, _ := strings.Cut(rest, " ")
	id, _ := strconv.ParseUint(strings.TrimPrefix(first, "n"), 10, 64)
	duration, _ := time.ParseDuration(rest[strings.LastIndex(rest, " ")+1:])
	switch verb {
	case "config", "restart", "upgrade": // fields of a Rollout
		r := &metapb.Rollout{}
		if err := prototext.Unmarshal([]byte("kind:ROLLOUT_KIND_"+strings.ToUpper(verb)+" "+rest), r); err != nil {
			return err
		}
		_, err := w.start(r)
		return err
	case "plan": // ID
		w.log.WriteString(strings.Join(rollout.Plan(w.sys, w.sys.Operations[id-1], w.survey(true)), "\n") + "\n")
	case "pause": // ID
		w.put(rollout.Pause(w.sys.Operations[id-1], w.micros()))
	case "resume": // ID
		w.put(rollout.Resume(w.sys.Operations[id-1], w.micros()))
	case "cancel": // ID
		w.cancel(w.sys.Operations[id-1])
	case "finalize":
		return w.finalize()
	case "finalize-after": // DURATION
		w.write(func(s *rollout.State) { s.FinalizeAfter = duration })
	case "run": // DURATION
		w.run(duration)
	case "finish":
		w.finish(time.Hour)
	case "until": // TEXT: runs until it is printed
		for from, end := w.log.Len(), w.in(3600); !strings.Contains(w.log.String()[from:], rest) &&
			w.now < end && w.violation == ""; {
			w.run(time.Second)
		}
	case "skip": // omits what was printed so far
		w.log.Reset()
	case "status": // DOCUMENT, or binary
		having := map[string][]uint64{}
		for _, n := range w.nodes {
			having[n.has[first]] = append(having[n.has[first]], n.id)
		}
		for _, n := range w.nodes {
			if ids := having[n.has[first]]; ids[0] == n.id {
				w.logf("%s: %s", n.has[first], operation.FormatNodes(ids))
			}
		}
	case "document": // NAME
		d := w.sys.Document(first)
		w.logf("%s: stable v%d, previous v%d, features %v", d.Name, d.Stable, d.Previous, d.Features)
	case "flaw": // FLAW VERSION; none removes it
		w.flaws[second] = strings.TrimPrefix(first, "none")
	case "install": // RELEASE
		w.binaries = append(w.binaries, first)
	case "load": // FACTOR
		w.load = float64(id)
	case "slowdown": // FACTOR
		w.slowdown = float64(id)
	case "warm-up": // DURATION
		w.warmUp = duration
	case "primary": // NODE
		w.primaries = []uint64{id}
	case "unmeasured":
		w.unmeasured = true
	case "no-receivers":
		w.noReceivers = true
	case "no-storages":
		w.ownWrites = true
	case "check": // passes, fails or hangs
		w.check = map[string]*metapb.CheckResult{
			"passes": {Answered: true},
			"fails":  {Answered: true, Failure: "exit status 1"},
			"hangs":  {Failure: "timed out"},
		}[first]
	case "wall-clock": // DURATION by which it jumps
		w.wallStep += duration
	case "failover":
		w.failover()
	case "freeze-driver": // DURATION
		w.leader().pausedUntil = w.now.Add(duration)
	case "move": // the voters of r1, as three numbers
		_, err := fmt.Sscan(rest, &w.ranges[0][0], &w.ranges[0][1], &w.ranges[0][2])
		return err
	case "join": // RELEASE
		w.join(first)
	default:
		return w.node(id).act(verb, second, duration)
	}
	return nil
}

// act carries out an action of the form VERB NODE [ARGUMENT].
func (n *node) act(verb, argument string, duration time.Duration) error {
	switch until := n.world.now.Add(duration); verb {
	case "crash":
		n.crash(until)
	case "freeze":
		n.pausedUntil = until
	case "slow-hand-over":
		n.handOverTime = duration
	case "lag":
		n.caughtUpAt = until
	case "recover":
		n.caughtUpAt, n.recoversUntil = until, until
	case "mute", "unmute":
		n.muted = verb == "mute"
	case "remove":
		n.leave()
	case "supports":
		n.features = append(n.features, argument)
	case "hold":
		if why := n.world.hold(n.id); why != "" {
			n.world.logf("refused: %s", why)
		}
	default:
		return fmt.Errorf("unknown action")
	}
	return nil
}
