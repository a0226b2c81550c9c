package e2e

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

var partitions = flag.Int("partitions", 40, "the number of shards in TestOwnerGaps")

// service is a cluster whose processes own the shards of the group jobs. Its history is checked when the test ends.
type service struct {
	*cluster
	shards   int
	machines machines // empty with real processes
	history  *ownerHistory
}

// buildProgram returns the path of a program of this module.
func buildProgram(t *testing.T, dir string) string {
	path := filepath.Join(filepath.Dir(binary), filepath.Base(dir))
	if world == nil {
		build := exec.Command("go", "build", "-o", path, "github.com/cairndb/cairn/"+dir)
		build.Env = append(os.Environ(), "CGO_ENABLED=0")
		if out, err := build.CombinedOutput(); err != nil {
			t.Fatalf("build %s: %v\n%s", dir, err, out)
		}
	}
	return path
}

// newService returns processes of linearizability/cmd/probe without starting them. The first ones create the
// cluster.
func newService(t *testing.T, processes, founders, shards int, flags string) *service {
	s := &service{&cluster{t: t}, shards, machines{}, newOwnerHistory()}
	for i, addr := range freeAddrs(t, processes) {
		p := newProc(t, fmt.Sprint("app", i+1), addr)
		s.procs = append(s.procs, p)
		if world != nil {
			m := world.AddMachine(p.name, netip.AddrFrom4([4]byte{10, 0, 0, byte(i + 1)}))
			m.CPUs, s.machines[p], p.env, p.addr = 2, m, []string{m.Env()}, m.IP.String()+":7400"
		}
	}
	exe := buildProgram(t, "linearizability/cmd/probe")
	for _, p := range s.procs {
		p.exe, p.args = exe, strings.Fields(fmt.Sprintf("own --name %s --store %s --listen %s --join %s --shards %d %s",
			p.name, p.store, p.addr, strings.Join(s.endpoints()[:founders], ","), shards, flags))
	}
	t.Cleanup(func() { mustDo(t, checkOwners(s.since(time.Unix(0, 0)), false /* planned */)) })
	return s
}

// start starts processes, and waits until cairn.Start has returned in each.
func (s *service) start(procs ...*proc) {
	s.t.Helper()
	offsets := map[*proc]int{}
	for _, p := range procs {
		offsets[p] = len(p.log.String())
		p.start()
	}
	for _, p := range procs {
		s.eventually(5*time.Minute, func() error { return p.printed(offsets[p], "the probe is ready") })
	}
}

// printed returns an error unless the log has a text after an offset.
func (p *proc) printed(offset int, text string) error {
	if !strings.Contains(p.log.String()[offset:], text) {
		return fmt.Errorf("%s has not printed %q", p.name, text)
	}
	return nil
}

func (s *service) since(t time.Time) []ownerRecord {
	s.history.collect(s.procs)
	return s.history.since(t)
}

// awaitOwners waits until every shard has an active owner, and the given processes have two thirds of an even share.
func (s *service) awaitOwners(balanced ...*proc) (owned map[string][]int, tokens uint64) {
	s.t.Helper()
	began := time.Now()
	s.eventually(5*time.Minute, func() error {
		s.history.collect(s.procs)
		owned, tokens = s.history.owners(began)
		total := 0
		for _, shards := range owned {
			total += len(shards)
		}
		hasTooFew := func(p *proc) bool { return len(owned[p.name]) < s.shards*2/3/len(balanced) }
		if total < s.shards || slices.ContainsFunc(balanced, hasTooFew) {
			return fmt.Errorf("%d of %d shards have owners: %v", total, s.shards, owned)
		}
		return nil
	})
	return owned, tokens
}

// ownerOf returns the last process that has acted on a shard.
func (s *service) ownerOf(shard int) *proc {
	s.awaitOwners()
	return s.procs[slices.IndexFunc(s.procs, func(p *proc) bool { return p.name == s.history.latest[shard].by })]
}

// wantSteady fails if a shard changes its owner during a minute.
func (s *service) wantSteady() {
	s.t.Helper()
	_, before := s.awaitOwners()
	<-time.After(time.Minute)
	if _, after := s.awaitOwners(); after != before {
		s.t.Errorf("the tokens have grown by %d, want no change of owner", after-before)
	}
}

// TestOwnerGaps is also the benchmark of owners in docs/design/shards.md, if it runs with real processes.
func TestOwnerGaps(t *testing.T) {
	s := newService(t, 5, 5, *partitions, "--every 1s")
	report := func(what string, gaps []time.Duration, percentile int, aim time.Duration) {
		at := func(p int) time.Duration { return gaps[(len(gaps)*p+99)/100-1] }
		t.Logf("%s: %d gaps, p50 %s, p99 %s, longest %s", what, len(gaps), at(50), at(99), at(100))
		if world != nil && at(percentile) > aim { // real time depends on the machine
			t.Errorf("%s: p%d is %s, want at most %s", what, percentile, at(percentile), aim)
		}
	}
	began := time.Now()
	s.start(s.procs...)
	s.awaitOwners(s.procs...)
	t.Logf("%d shards have owners after %s", s.shards, time.Since(began).Round(time.Second))
	s.waitReplicated(3)

	began = time.Now()
	for _, p := range s.procs {
		if code := p.term(); code != 0 {
			t.Errorf("%s exits with %d", p.name, code)
		}
		s.start(p)
	}
	t.Logf("the rolling restart takes %s", time.Since(began).Round(time.Second))
	s.awaitOwners(s.procs...)
	report("rolling restart, and balancing", ownerGaps(s.since(began), map[int]ownerRecord{}), 99, 100*time.Millisecond)
	if err := checkOwners(s.since(began), true /* planned */); err != nil {
		t.Error(err)
	}

	for _, victim := range s.procs[3:] {
		began = time.Now()
		victim.kill()
		s.awaitOwners()
		lost := map[int]ownerRecord{}
		for _, r := range s.since(time.Unix(0, 0)) {
			if r.by == victim.name {
				lost[r.shard] = ownerRecord{token: r.token, nanos: began.UnixNano()}
			} else if r.nanos < began.UnixNano() {
				delete(lost, r.shard)
			}
		}
		report("kill of "+victim.name, ownerGaps(s.since(began), lost), 100, time.Second)
	}

	began = time.Now()
	s.start(s.procs[3])
	mustDo(t, os.RemoveAll(s.procs[4].store))
	s.start(s.procs[4])
	t.Logf("a process without its disk is ready after %s", time.Since(began).Round(time.Second))
}

func TestOwnersSkipStoppingProcesses(t *testing.T) {
	needMachines(t)
	s := newService(t, 5, 5, 40, "--every 1s --linger 500ms")
	s.start(s.procs...)
	s.awaitOwners(s.procs...)
	before, began := maps.Clone(s.history.latest), time.Now()
	mustDo(t, s.procs[3].cmd.Process.Signal(syscall.SIGTERM))
	s.procs[4].term()
	s.procs[3].wait(time.Minute)
	s.awaitOwners()
	mustDo(t, checkOwners(s.since(began), true /* planned */))
	for id, r := range s.history.latest {
		if elections := r.token - before[id].token; elections > 1 {
			t.Errorf("shard %d has had %d elections, want at most one", id, elections)
		}
	}
}

func TestOwnersUnderFaults(t *testing.T) {
	needMachines(t)
	s := newService(t, 5, 5, 20, "--linger 30ms")
	s.start(s.procs...)
	faults := []func(p *proc) (heal func()){
		func(p *proc) func() { p.kill(); return p.start },
		func(p *proc) func() { p.term(); return p.start },
		func(p *proc) func() { s.machines[p].LosePower(); p.kill(); return p.start },
		func(p *proc) func() {
			s.machines.cut(p, true)
			return func() { s.machines.cut(p, false) }
		},
		func(p *proc) func() {
			mustDo(t, p.cmd.Process.Signal(syscall.SIGSTOP))
			return func() { mustDo(t, p.cmd.Process.Signal(syscall.SIGCONT)) }
		},
		func(p *proc) func() {
			s.machines[p].StallDisk(true)
			return func() { s.machines[p].StallDisk(false) }
		},
	}
	for round := range 2 * len(faults) {
		first := s.ownerOf(rand.IntN(s.shards))
		second := s.procs[(slices.Index(s.procs, first)+1+rand.IntN(4))%5]
		healFirst := faults[round%len(faults)](first)
		<-time.After(rand.N(2 * time.Second))
		healSecond := faults[rand.IntN(len(faults))](second)
		<-time.After(rand.N(2 * time.Second))
		if round < len(faults) {
			s.awaitOwners() // without two of five processes
		}
		healFirst()
		healSecond()
	}
	s.awaitOwners(s.procs...)
}

func TestOwnersGrowFromOneProcessAndFollowLoad(t *testing.T) {
	needMachines(t)
	hot := filepath.Join(t.TempDir(), "hot")
	s, began := newService(t, 5, 1, 25, "--every 250ms --linger 300ms --hot "+hot), time.Now()
	s.start(s.procs[0])
	s.awaitOwners()
	s.wantOutput("exit 0", "status")
	for i := 1; i < len(s.procs); i++ {
		s.start(s.procs[i])
		s.awaitOwners(s.procs[:i+1]...)
	}
	<-time.After(time.Minute)
	owned, _ := s.awaitOwners()
	busy := owned["app1"]
	mustDo(t, os.WriteFile(hot, []byte(strings.Trim(fmt.Sprint(busy), "[]")), 0o600))
	<-time.After(2 * time.Minute)
	owned, _ = s.awaitOwners()
	for name, shards := range owned {
		shards = slices.DeleteFunc(shards, func(id int) bool { return !slices.Contains(busy, id) })
		if len(shards) > 2 {
			t.Errorf("%s owns %v of the busy shards %v, want at most two", name, shards, busy)
		}
	}
	s.wantSteady()
	mustDo(t, checkOwners(s.since(began), true /* planned */))
	s.procs[0].kill()
	s.procs[1].kill()
	s.awaitOwners()

	wrong := s.procs[1]
	wrong.args = append(wrong.args, "--shards", "26")
	wrong.start()
	wrong.wait(time.Minute)
	mustDo(t, wrong.printed(0, "shard group jobs has 25 shards, but this process expects 26"))
}

func TestOwnersReturnWithoutDisks(t *testing.T) {
	needMachines(t)
	s := newService(t, 3, 3, 20, "--every 250ms")
	useToken := func(args ...string) {
		token, err := run(time.Minute, append([]string{"token", "create"}, args...)...)
		mustDo(t, err)
		for _, p := range s.procs {
			p.env = append(p.env[:1], "CAIRN_TOKEN="+strings.TrimSpace(token))
		}
	}
	wipe := func(procs ...*proc) {
		for _, p := range procs {
			p.kill()
			mustDo(t, os.RemoveAll(p.store))
		}
	}
	useToken("--bootstrap")
	s.start(s.procs...)
	useToken("--survive-removals", "--uses", "100", "--host", s.procs[0].store)
	for _, p := range slices.Concat(s.procs, s.procs) {
		wipe(p)
		s.start(p)
	}
	s.awaitOwners(s.procs...)

	// A majority without disks must neither vote, nor found a second cluster.
	wipe(s.procs[:2]...)
	leasesEnded := time.Now().Add(time.Second)
	s.procs[0].start()
	s.procs[1].start()
	<-time.After(time.Minute)
	if slices.ContainsFunc(s.since(leasesEnded), func(r ownerRecord) bool { return r.what == "acts" }) {
		t.Error("a shard has an owner, although a majority has lost its disks")
	}

	// Without any disk there is a new cluster, whose tokens are higher still.
	wipe(s.procs[2])
	s.start(s.procs[2])
	s.awaitOwners()
}

func TestOwnersOfGroupThatIsCreatedAgain(t *testing.T) {
	needMachines(t)
	s := newService(t, 3, 3, 6, "--shards 0")
	s.start(s.procs...)
	for range 2 {
		s.wantOutput("exit 0", "shard-group create jobs --shards 6 --storage none --wait")
		s.awaitOwners(s.procs...)
		s.wantOutput("exit 0", "shard-group drop jobs --force --yes-delete-all-of jobs")
	}
	s.wantOutput("exit 0", "shard-group create jobs --shards 6")
	s.awaitOutput("has data, but this process stores none", "shard show jobs/0")
}

func TestOwnerThatFailsIsReported(t *testing.T) {
	needMachines(t)
	s, began := newService(t, 3, 3, 3, "--every 1s --flaw panic"), time.Now()
	s.procs[2].args = append(s.procs[2].args, "--flaw", "return")
	s.start(s.procs...)
	<-time.After(time.Minute)
	s.wantOutput("function panicked: a planted flaw", "events --all --shard jobs/0")
	s.awaitOutput("no process can own the shard.*function returned before its context ended", "shard show jobs/0")
	calls := slices.DeleteFunc(s.since(began), func(r ownerRecord) bool { return r.shard != 0 })
	if elections := calls[len(calls)-1].token - calls[0].token; len(calls) > 3*8 || elections > 3*8*2 {
		t.Errorf("%d calls and %d elections, want at most 8 calls per process", len(calls), elections)
	}
	repaired := s.procs[1]
	repaired.term()
	repaired.args = append(repaired.args, "--flaw", "none")
	s.start(repaired)
	s.awaitOwners()
}

func TestOwnerThatIgnoresItsContextKeepsItsShard(t *testing.T) {
	needMachines(t)
	s := newService(t, 3, 3, 3, "--flaw ignore")
	s.start(s.procs...)
	stuck, began := s.ownerOf(0), time.Now()
	cairnAt(stuck, "node", "drain", stuck.name)
	s.awaitOutput("function has not returned, although its context has ended", "shard show jobs/0")
	<-time.After(30 * time.Second)
	bySuccessor := func(r ownerRecord) bool { return r.shard == 0 && r.by != stuck.name }
	if slices.ContainsFunc(s.since(began), bySuccessor) {
		t.Error("shard 0 has a new owner while the function of the former one runs")
	}
	stuck.term()
	mustDo(t, stuck.printed(0, "probe: cannot stop jobs/0: the owner's function has not returned"))
	if !slices.ContainsFunc(s.since(began), bySuccessor) {
		t.Error("shard 0 has no new owner after the node of the former one has stopped")
	}
}
