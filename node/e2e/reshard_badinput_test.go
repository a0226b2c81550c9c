package e2e

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func refuseCall(context.Context) error { return errors.New("disk full") }

func hangCall(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// block holds the calls of a method until release is called. called is closed at the first call.
func (s *faultyStorage) block(method string) (called <-chan struct{}, release func()) {
	entered, enter := context.WithCancel(context.Background())
	released, release := context.WithCancel(context.Background())
	s.fault.Store(&storageFault{method: method, before: func(ctx context.Context) error {
		enter()
		select {
		case <-released.Done():
		case <-ctx.Done():
		}
		return ctx.Err()
	}})
	return entered.Done(), release
}

// interrupt runs a command, and calls f while the storage of a node is in a method. It then checks the output.
func (c *resharded) interrupt(command string, node int, method string, f func(), pattern string) {
	c.t.Helper()
	called, release := c.storages[node].block(method)
	result := make(chan error, 1)
	go func() { result <- c.output(pattern, command) }()
	select {
	case <-called:
	case err := <-result:
		c.t.Fatalf("%s has ended without a call of %s: %v", command, method, err)
	}
	f()
	release()
	if err := <-result; err != nil {
		c.t.Fatal(err)
	}
}

func TestReshardRefusesBadRequests(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	c.must("shard split orders/0 --key m --wait")
	c.must("shard split orders/2 --key zz --wait")
	c.must("shard pause orders/3")
	for _, test := range []struct{ command, want string }{
		{"split orders/1 --key m", `split key "m" is outside`},
		{"split orders/4 --key a", `split key "a" is outside`},
		{"split orders/4 --key zz", `already starts at "zz"`},
		{"split orders/1 --key " + strings.Repeat("a", 2000), "the limit is 1024"},
		{"split orders/4", "finds no key.*--key"},
		{"split orders/0", "orders/1"},
		{"split orders/99", "no shard orders/99"},
		{"split orders/3", "paused"},
		{"merge orders/1", "orders/3: the shard is paused"},
		{"merge orders/4", "no right neighbo"},
	} {
		c.wantOutput(test.want+".*\nexit 1", "shard "+test.command)
		c.wantOutput(test.want+".*\nexit 1", "shard "+test.command+" --dry-run")
	}
	c.wantAllKeys()
	for flags, want := range map[string]string{
		"":                            "fixed number of shards",
		"--replication self-electing": "elects its own",
	} {
		c.must("shard-group drop orders --yes-delete-all-of orders --force")
		c.awaitOutput("exit 0", "shard-group create orders --shards 2 "+flags)
		c.wantOutput(want+".*\nexit 1", "shard split orders/0 --key m")
		c.wantOutput(want+".*\nexit 1", "shard merge orders/0")
	}
}

func TestReshardIsCancelledByBadStorage(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	c.must("shard split orders/0 --key m --wait")
	c.awaitOutput("exit 0", "shard transfer orders/1 --to db1")
	c.awaitOutput("exit 0", "shard transfer orders/2 --to db1")
	const stopTimeout = 1500 * time.Millisecond
	for _, test := range []struct {
		verb  string
		node  int
		fault storageFault
		want  string
		pause time.Duration
	}{
		{"split", 0, storageFault{key: "x"}, `proposed an invalid key: split key "x" is outside`, 0},
		{"split", 0, storageFault{method: "SplitKey", before: refuseCall}, "cannot choose a key: disk full", 0},
		{"split", 0, storageFault{method: "SplitKey", before: hangCall}, "cannot choose a key: .* 4s", 0},
		{"split", 0, storageFault{method: "PrepareCut", before: refuseCall}, "db1 cannot prepare.*disk full", 0},
		{"split", 1, storageFault{method: "PrepareCut", before: refuseCall}, "db2 cannot prepare.*disk full", 0},
		{"merge", 2, storageFault{method: "PrepareCut", before: refuseCall}, "db3 cannot prepare.*disk full", 0},
		{"split", 0, storageFault{method: "Yield", before: refuseCall}, "(stop|position): disk full", 0},
		{"merge", 0, storageFault{method: "Yield", before: refuseCall}, "(stop|position): disk full", 0},
		{"split", 0, storageFault{method: "Yield", before: hangCall}, "has not stopped in time", stopTimeout},
		{"merge", 0, storageFault{method: "Yield", before: hangCall}, "has not stopped in time", stopTimeout},
	} {
		c.storages[test.node].fault.Store(&test.fault)
		command := "shard " + test.verb + " orders/1 --wait"
		pause := c.whileWriting(func() { c.wantOutput(test.want+".*\nexit [14]", command) })
		wantWithin(t, test.want, pause, test.pause+cutPause)
		c.wantOutput(test.want, "shard why orders/1")
		c.wantOutput(test.want, "events --shard orders/1 --kind refused")
		c.storages[test.node].fault.Store(nil)
		c.wantAllKeys()
	}
	_, release := c.storages[1].block("PrepareCut")
	c.must("shard split orders/1")
	<-time.After(30 * time.Second)
	c.wantOutput("db2 is preparing the cut", "shard why orders/1")
	c.wantAllKeys()
	c.awaitOutput("db2 cannot prepare the cut: .* 1m", "shard why orders/1")
	release()
	c.must("shard merge orders/1 --wait")
	c.wantAllKeys()
}

func TestReshardAdmitsOneOfTwoOperators(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	c.must("shard split orders/0 --key m --wait")
	c.interrupt("shard merge orders/1 --wait", 1, "PrepareCut", func() {
		for _, command := range []string{"split orders/1", "split orders/2 --dry-run", "merge orders/1"} {
			c.wantOutput("another split or merge.*\nexit 1", "shard "+command)
		}
	}, "exit 0")
	var operators sync.WaitGroup
	var successes atomic.Int64
	for i, p := range c.procs {
		operators.Go(func() {
			switch out, code := cairnAt(p, "shard", "split", "orders/3", "--key", fmt.Sprint("k", i), "--wait"); {
			case code == 0:
				successes.Add(1)
			case strings.Contains(out, "orders/3 was split into"): // the other split has ended already
			case !strings.Contains(out, "another split or merge"):
				t.Errorf("got %q, want a refusal that names the other split", out)
			}
		})
	}
	operators.Wait()
	if successes.Load() != 1 {
		t.Errorf("got %d successful splits, want 1", successes.Load())
	}
	c.wantAllKeys()
}

func TestReshardDuringMoveDrainAndRollout(t *testing.T) {
	c := startPartitioned(t, 4, "--partition key")
	c.awaitOutput("exit 0", "shard move orders/0 --to db1,db2,db3 --leader db1 --wait")
	c.interrupt("shard move orders/0 --to db1,db2,db4 --leader db1 --wait", 3, "Follow", func() {
		c.wantOutput("is moving to another node.*\nexit 1", "shard split orders/0")
	}, "exit 0")
	c.interrupt("shard split orders/0 --wait", 1, "PrepareCut", func() { c.must("node drain db1 --wait") },
		"cancelled.*leader")
	c.must("shard split orders/0 --key m --wait")
	c.wantAllKeys()
	c.must("node uncordon db1")
	c.awaitOutput("exit 0", "shard move orders/4 --to db1,db2,db3 --leader db3 --wait")
	c.wantOutput("has to move to the nodes of", "shard merge orders/3 --dry-run")

	c.must("config set orders --file " + c.file("commit_delay: 1ms"))
	c.must("config rollout orders --stages 1 --settle 1s --bake 3s")
	c.whileWriting(func() {
		c.must("shard merge orders/3 --wait")
		c.must("shard split orders/5 --wait")
	})
	c.wantOutput("roll out orders v1 +running", "op ls")
	c.awaitOutput("4 of 4 nodes changed", "events --kind rollout")
	c.wantAllKeys()
}

// A cut that was not committed ends with its leader. The next leader completes one that was.
func TestReshardSurvivesCrashOfLeader(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	for _, verb := range []string{"split", "merge"} {
		for _, method := range []string{"PrepareCut", "Yield", "Cut"} {
			for _, key := range []string{"a", "z"} {
				c.awaitOutput("exit 0", "shard transfer "+c.shardOf(key)+" --to db3")
			}
			want := "cancelled.*the leader of .* has changed"
			if method == "Cut" {
				want = "exit 0"
			} else if world == nil { // a real process may die before it answers, and its successor then refuses
				want += "|cannot " + verb + " .*leader is changing"
			}
			c.interrupt("shard "+verb+" "+c.shardOf("a")+" --wait", 2, method, c.procs[2].kill, want)
			c.wantAllKeys()
			c.procs[2].start()
		}
	}
}

// Yield may wait for a copy in the in-sync set. The crash of that copy must not cost more than it does without a cut.
func TestReshardIsCancelledByCrashOfStandby(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key replicas=2 witnesses=1")
	var leader, standby int
	route := c.routes.Find("a")
	for _, m := range route.Copies {
		i := slices.IndexFunc(c.storages, func(s *faultyStorage) bool { return s.endpoint == m.Endpoint })
		if m.Node == route.Leader.Node {
			leader = i
		} else {
			standby = i
		}
	}
	called, _ := c.storages[leader].block("Yield")
	c.must("shard split orders/0")
	<-called
	c.procs[standby].kill()
	crashed := time.Now()
	mustDo(t, c.writeKey())
	wantWithin(t, "write after the crash", time.Since(crashed), time.Second)
	if out, _ := cairnAt(c.procs[leader], "shard", "why", "orders/0"); !strings.Contains(out, "has to leave") {
		t.Errorf("got %q, want the reason why the split was cancelled", out)
	}
	c.wantAllKeys()
}

func TestReshardWithoutOneNode(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	c.procs[2].kill()
	c.awaitOutput("db3.*suspect", "node ls")
	wantWithin(t, "split", c.whileWriting(func() { c.must("shard split orders/0 --wait") }), cutPause)
	c.wantOutput("a merge needs all nodes.*db3 is unreachable.*\nexit 1", "shard merge orders/1")
	c.procs[2].start()
	c.awaitOutput("exit 0", "shard merge orders/1 --wait")
	c.wantAllKeys()
}

func TestReshardCompletesAfterFailuresOfCut(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	c.storages[0].fault.Store(&storageFault{method: "Cut", before: refuseCall})
	wantWithin(t, "split", c.whileWriting(func() { c.must("shard split orders/0 --wait") }), afterCrash)
	c.wantAllKeys()
	c.awaitOutput("exit 0", "shard transfer orders/1 --to db1")
	for _, s := range c.storages {
		s.fault.Store(&storageFault{method: "Cut", before: refuseCall})
	}
	c.wantOutput("stopped waiting", "shard split orders/1 --wait --timeout 10s")
	c.wantOutput("disk full", "shard show orders/3")
	for _, s := range c.storages {
		s.fault.Store(nil)
	}
	c.wantAllKeys()
}

// A pause changes the generation while the leader stops, so the range rejects the cut.
func TestReshardEndsEpochIfCommitFails(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	c.must("shard split orders/0 --key m --wait")
	for _, test := range [][2]string{{"split", "orders/1"}, {"merge", "orders/1"}, {"merge", "orders/2"}} {
		c.awaitOutput("exit 0", "shard transfer orders/1 --to db1")
		c.awaitOutput("exit 0", "shard transfer orders/2 --to db1")
		c.wantAllKeys()
		before := c.routes.Find("a").Epoch
		pause := c.whileWriting(func() {
			c.interrupt("shard "+test[0]+" orders/1 --wait", 0, "Yield", func() { c.must("shard pause " + test[1]) },
				"cancelled.*the cut was not committed")
			c.must("shard resume " + test[1])
		})
		wantWithin(t, "failed "+test[0], pause, afterCrash)
		c.wantAllKeys()
		if c.routes.Find("a").Epoch == before {
			t.Errorf("after a failed %s: epoch %d continues", test[0], before)
		}
	}
}

// A majority settles a shard, so the next split can reach a node that is still cutting.
func TestReshardWaitsForPreviousCut(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	_, release := c.storages[2].block("Cut")
	c.must("shard split orders/0 --wait")
	time.AfterFunc(500*time.Millisecond, release)
	c.must("shard split orders/1 --wait")
	c.awaitCuts(2 * 3)
}
