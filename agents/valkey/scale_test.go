//go:build servers

package valkey_test

import (
	"errors"
	"flag"
	"fmt"
	"math"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/internal/testnet"
)

// These tests take a sharded dataset through the life of a cluster, under load: three machines grow to five, one dies
// for good, and one is decommissioned. Cairn and Valkey's own cluster mode get the same data, load and steps.

var (
	scaleMiB    = flag.Int64("scale-mib", 0, "run TestScale and TestScaleNative, with a dataset of this size")
	scaleShards = flag.Int("scale-shards", 24, "the number of shards in those tests")
	scaleMemory = flag.Int64("scale-memory-mib", 0, "the memory of each machine in those tests (default: just enough)")
)

const (
	scaleCopies = 3
	// scalePatience limits one step, which copies up to 1.2 times the dataset.
	scalePatience = 10 * time.Minute
	// scaleTolerance is how far a machine may be from the mean.
	scaleTolerance = 0.1
	// scaleRest is how long a placement must last to count as the result of a step.
	scaleRest = 10 * time.Second
)

// operator manages a cluster, and counts the commands that a person would type for that.
type operator interface {
	// create returns the addresses that clients know.
	create(on []*machine) (seeds []string)
	join(added []*machine)
	replace(dead *machine)
	decommission(m *machine)
	// correct is called while the placement is not as it should be.
	correct()
}

// site has five machines in network namespaces.
type site struct {
	*cluster
	network *testnet.Network
	census  *census
	memory  int64      // of each machine
	members []*machine // that should have copies
	typed   map[string]int
}

// TestScale shows that an operator only joins and removes machines.
func TestScale(t *testing.T) {
	s := newSite(t)
	lost := s.play(cairnOperator{s})
	if lost.confirmed > 0 {
		t.Errorf("%d confirmed writes are lost", lost.confirmed)
	}
	for m, peak := range s.census.peaks() {
		if peak.savers > 2 { // one count may see a child that ends, and the next one
			t.Errorf("%d servers of %s have saved at once", peak.savers, m.Name)
		}
		if max(peak.used, peak.resident) > s.memory {
			t.Errorf("the servers of %s have used %d MiB, with %d MiB resident, want at most %d MiB",
				m.Name, peak.used>>20, peak.resident>>20, s.memory>>20)
		}
	}
}

// TestScaleNative reports the same figures for Valkey's cluster mode. It tolerates lost writes.
func TestScaleNative(t *testing.T) {
	s := newSite(t)
	s.play(&nativeOperator{site: s})
}

func newSite(t *testing.T) *site {
	if *scaleMiB == 0 {
		t.Skip("this test needs the flag -scale-mib")
	}
	network, err := testnet.New(5)
	if err != nil {
		t.Skip("SKIPPED:", err)
	}
	t.Cleanup(func() {
		if err := network.Remove(); err != nil {
			t.Error(err)
		}
	})
	s := &site{cluster: newSerialCluster(t, 0), network: network, memory: memoryOfMachine(), typed: map[string]int{}}
	s.Subnet = strings.TrimSuffix(network.Address(0), "1")
	for i := range 5 {
		m := s.add()
		m.Network = network.Path(i)
		m.OwnSessions = true
	}
	s.census = startCensus(s)
	return s
}

// memoryOfMachine returns the memory with which one of three machines can hold a copy of each shard.
func memoryOfMachine() int64 {
	if *scaleMemory > 0 {
		return *scaleMemory << 20
	}
	const emptyServerMiB = 16
	return (*scaleMiB*3/2 + int64(*scaleShards)*emptyServerMiB) << 20
}

// play runs all steps, logs their figures, and returns the lost writes.
func (s *site) play(o operator) losses {
	s.members = slices.Clone(s.machines[:3])
	load := newScaleLoad(s.cluster, o.create(s.members))
	s.awaitEven(o)
	s.Logf("creation: typed %v", s.typed)
	load.fill()
	load.start()
	step := func(name string, act func()) {
		clear(s.typed)
		start := time.Now()
		act()
		evenAt := s.awaitEven(o)
		load.awaitProgress()
		s.Logf("%s: even after %s; typed %v\n%s\n%s", name, evenAt.Sub(start).Round(time.Second), s.typed,
			load.takePauses(), s.census.describe(s.members))
	}
	step("three machines", func() {})
	step("growth to five", func() {
		s.members = slices.Clone(s.machines)
		o.join(s.machines[3:])
	})
	step("loss of one", func() {
		s.members = s.members[1:]
		s.cutPower(s.machines[0])
		o.replace(s.machines[0])
	})
	step("decommission of one", func() {
		s.members = s.others(s.machines[0], s.machines[2])
		o.decommission(s.machines[2]) // commands go to the second machine, which must outlast this one
	})
	lost := load.verify()
	s.Log(lost)
	for _, m := range s.machines {
		peak := s.census.peaks()[m]
		s.Logf("%s: at most %d MiB used and %d MiB resident, of %d MiB; at most %d snapshots at once",
			m.Name, peak.used>>20, peak.resident>>20, s.memory>>20, peak.savers)
	}
	return lost
}

// cutPower ends a machine without a word to the others: its link goes down before its processes die.
func (s *site) cutPower(m *machine) {
	i := slices.Index(s.machines, m)
	m.MayFailOver()
	m.MayLoseCopy()
	_, err := rig.Output(exec.Command("ip", "link", "set", s.network.Name(i), "down"))
	s.Must(err)
	s.Must(s.network.Signal(i, syscall.SIGKILL, func(int) bool { return true }))
}

// awaitEven waits until the placement has been complete and even for scaleRest, and returns when that began.
func (s *site) awaitEven(o operator) (since time.Time) {
	s.Helper()
	s.AwaitWithin(scalePatience, "an even placement", func() error {
		switch err := s.checkEven(); {
		case err != nil:
			o.correct()
			since = time.Time{}
			return fmt.Errorf("%w\n%s", err, s.census.describe(s.machines))
		case since.IsZero():
			since = time.Now()
		}
		if time.Since(since) < scaleRest {
			return errors.New("the placement still changes")
		}
		return nil
	})
	return since
}

// checkEven returns an error unless the members have all copies, and each member is near the mean. 24 primaries on five
// machines are at best 5, 5, 5, 5 and 4, so a count may also be one of the two integers next to the mean.
func (s *site) checkEven() error {
	var total holding
	for _, m := range s.machines {
		h := s.census.holdingOf(m)
		if h.servers > 0 && !slices.Contains(s.members, m) {
			return fmt.Errorf("%s still has %d servers", m.Name, h.servers)
		}
		total.add(h)
	}
	n := *scaleShards
	if total.servers != n*scaleCopies || total.primaries != n || total.replicas != n*(scaleCopies-1) {
		return fmt.Errorf("got %d servers, with %d primaries and %d replicas that stream",
			total.servers, total.primaries, total.replicas)
	}
	meanPrimaries := float64(n) / float64(len(s.members))
	meanBytes := float64(total.dataset) / float64(len(s.members))
	for _, m := range s.members {
		switch h := s.census.holdingOf(m); {
		case h.histories != h.servers:
			return fmt.Errorf("%s has several copies of one shard", m.Name)
		case math.Abs(float64(h.primaries)-meanPrimaries) >= max(1, scaleTolerance*meanPrimaries):
			return fmt.Errorf("%s has %d primaries, and the mean is %.1f", m.Name, h.primaries, meanPrimaries)
		case total.keys > 0 && math.Abs(float64(h.dataset)-meanBytes) > scaleTolerance*meanBytes:
			return fmt.Errorf("%s has %d bytes, and the mean is %.0f", m.Name, h.dataset, meanBytes)
		}
	}
	return nil
}

// cairnOperator sets one policy, and otherwise only names machines.
type cairnOperator struct{ *site }

func (o cairnOperator) create(on []*machine) (seeds []string) {
	for _, m := range on {
		o.startMachine(m)
		seeds = append(seeds, m.IP+":26379")
	}
	o.typed["cairn apply"]++
	o.createSharded(*scaleShards)
	o.typed["cairn policy set"]++
	o.Cairn("policy", "set", "replace_after=15s") // the default waits for a reboot
	return seeds
}

func (o cairnOperator) join(added []*machine) {
	for _, m := range added {
		o.startMachine(m)
	}
}

func (o cairnOperator) replace(*machine) {}

func (o cairnOperator) decommission(m *machine) {
	o.typed["cairn node decommission"]++
	o.Cairn("node", "decommission", m.Name, "--wait")
}

func (o cairnOperator) correct() {}

func (o cairnOperator) startMachine(m *machine) {
	o.typed["cairn start"]++
	m.Flags = append(m.Flags, "--insecure")
	m.config["memory"] = fmt.Sprint(o.memory>>20, "MB")
	m.start()
}
