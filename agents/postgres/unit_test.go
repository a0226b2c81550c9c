package postgres

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math/bits"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/shard"
)

// Any set of standbys that satisfies the rule must form, with the leader, a majority of both the old and the new
// voters. If the rule asked for one standby fewer, some set would not.
func TestQuorumRuleIsTheSmallestSafeOne(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := shard.Copy{Replica: 0, Epoch: 7, All: rapid.Bool().Draw(t, "all")}
		kinds := []shard.Member{{Voter: true}, {Voter: true, Joining: true}, {Voter: true, Leaving: true}, {}}
		c.Members = append(c.Members, rapid.SampledFrom(kinds[:3]).Draw(t, "leader"))
		c.Members = append(c.Members, rapid.SliceOfN(rapid.SampledFrom(kinds), 0, 6).Draw(t, "others")...)
		if !slices.Contains(c.Members, kinds[0]) {
			c.Members = append(c.Members, kinds[0]) // so that there are both old and new voters
		}
		rule, named, n := "", uint(0), 0
		for i := range c.Members {
			c.Members[i].Replica = uint64(i)
		}
		rule = quorumRule(c)
		if c.All && rule == "" {
			t.Fatal("the rule for an in-sync set is empty")
		}
		_, _ = fmt.Sscanf(rule, "ANY %d", &n) // an empty rule or selfName asks for none
		for i := range c.Members {
			if strings.Contains(rule, voterName(uint64(i), c.Epoch)) {
				named |= 1 << i
			}
		}
		smallerIsSafe := n > 0
		for acks := range uint(1) << len(c.Members) {
			committed := c.Committed(func(m shard.Member) uint64 { return uint64((acks | 1) >> m.Replica & 1) }) == 1
			switch count := bits.OnesCount(acks & named); {
			case count >= n && !committed:
				t.Fatalf("%s is satisfied by the replicas %b, which are no quorum", rule, acks)
			case count == n-1 && !committed:
				smallerIsSafe = false
			}
		}
		if smallerIsSafe {
			t.Fatalf("%s asks for more standbys than it needs", rule)
		}
	})
}

func TestFork(t *testing.T) {
	const history = "1\t0/3000060\tno recovery target specified\n\n# comment\n4\t1/A0\tno recovery target specified\n"
	for timeline, want := range map[shard.Epoch]uint64{1: 0x3000060, 2: 0, 4: 1<<32 | 0xA0, 6: ^uint64(0), 7: 0} {
		if got := forkLSN(history, 6, timeline); got != want {
			t.Errorf("timeline %d: got %X, want %X", timeline, got, want)
		}
	}
}

func TestTrimHistoriesKeepsThoseBelowTheNewestWAL(t *testing.T) {
	s := server{data: t.TempDir()}
	files := map[string]string{
		"00000002.history": placeholder, "00000003.history": "1\t0/10\n", "000000030000000000000001": "",
		"00000004.history": "3\t0/20\n", "00000005.history": placeholder, "000000050000000000000001": "",
	}
	if err := os.Mkdir(s.path("pg_wal"), 0o700); err != nil {
		t.Fatal(err)
	}
	for name, content := range files {
		if err := os.WriteFile(s.path("pg_wal", name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := walOf(s).trimHistories(); err != nil {
		t.Fatal(err)
	}
	if got := walOf(s).files("*.history"); len(got) != 2 || filepath.Base(got[1]) != "00000003.history" {
		t.Errorf("got %v, want the histories of timelines 2 and 3", got)
	}
}

func TestStripParametersKeepsOnlyForeignEntries(t *testing.T) {
	got, _ := stripParameters(
		"# comment\nWork_Mem = '1MB'\nlock_timeout = '3s'\nport = '1'\ncairn.managed = 'cairn.managed,work_mem'\n",
		map[string]string{"port": "2"})
	got += formatParameters(map[string]string{"port": `it's`})
	_, got, _ = strings.Cut(got, "\n")
	if got != "lock_timeout = '3s'\nport = 'it''s'\n" {
		t.Errorf("got %q", got)
	}
}

func TestExitErrorNamesTheCause(t *testing.T) {
	const aborted = "LOG:  server process (PID 7) was terminated by signal 6: Aborted\n"
	s := server{log: filepath.Join(t.TempDir(), "log")}
	for log, want := range map[string]string{
		"PANIC:  No space left on device\n" + aborted:                 "No space left",
		"FATAL:  role \"x\" does not exist\n" + aborted:               "signal 6",
		"PANIC:  earlier\nLOG:  database system is ready\n" + aborted: "signal 6",
	} {
		if err := os.WriteFile(s.log, []byte(log), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := s.exitError(startFailure); !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", log, err, want)
		}
	}
}

func TestOnlySmallShareAndAmountOfDiskWarn(t *testing.T) {
	for _, c := range []struct {
		free, size uint64
		want       bool
	}{{0, 400 << 20, true}, {100 << 20, 400 << 20, false}, {900 << 20, 1 << 40, true}, {10 << 30, 1 << 40, false}} {
		if got := diskWarning("data", c.free, c.size); (got != "") != c.want {
			t.Errorf("%d of %d bytes free: got %q, want a warning: %t", c.free, c.size, got, c.want)
		}
	}
}

// countProcesses runs a script in a new mount namespace, with dir as $1. The script then becomes a process named
// postgres, and s counts its processes.
func countProcesses(t *testing.T, s server, script, dir string) int {
	script = "cp /bin/sh $0; " + script + `exec $0 -c 'echo ready; read line'`
	cmd := exec.Command("unshare", "--mount", "sh", "-ec", script, filepath.Join(t.TempDir(), "postgres"), dir)
	stdin, _ := cmd.StdinPipe()
	stdout, _ := cmd.StdoutPipe()
	if err := cmd.Start(); err != nil {
		t.Skip("needs unshare:", err)
	}
	defer func() { _, _ = stdin.Close(), cmd.Wait() }()
	if _, err := fmt.Fscanln(stdout, new(string)); err != nil {
		t.Skip("needs the right to mount")
	}
	return len(s.processes())
}

func TestServerInContainerWithSamePathIsNotOwned(t *testing.T) {
	s := server{data: t.TempDir()}
	for mount, want := range map[string]int{"true": 1, "mount -t tmpfs tmpfs $1": 0} {
		if got := countProcesses(t, s, mount+"; cd $1; ", s.data); got != want {
			t.Errorf("after %q: the server has %d processes, want %d", mount, got, want)
		}
	}
}

func TestServerWithoutDataDirectoryOwnsOnlyItsOwnProcesses(t *testing.T) {
	const container = "mount -t tmpfs tmpfs $1; "
	for _, c := range []struct {
		before, after string // the process creates the data directory between them
		ours          bool   // the agent has a data directory
		want          int
	}{
		{before: "", after: "rmdir $1/data; ", want: 1},
		{before: container, want: 0},
		{before: container, after: "rmdir $1/data; ", want: 0},
		{before: container, after: "rmdir $1/data; ", ours: true, want: 0},
	} {
		parent := t.TempDir()
		s := server{data: filepath.Join(parent, "data")}
		if c.ours {
			if err := os.Mkdir(s.data, 0o700); err != nil {
				t.Fatal(err)
			}
		}
		if got := countProcesses(t, s, c.before+"mkdir $1/data; cd $1/data; "+c.after, parent); got != c.want {
			t.Errorf("%+v: the server has %d processes", c, got)
		}
	}
}

const validConfig = "directory: pg\nlisten: db1:5432\npassword_file: password\nbin_dir: /opt/pg\n"

func TestConfigErrorsNameTheKey(t *testing.T) {
	for config, want := range map[string]string{
		validConfig:                  "",
		"":                           "password_file: required",
		validConfig + "lisen: x":     "line 5: key lisen is unknown",
		"listen: 0.0.0.0:5432":       "at which other nodes reach this one",
		"listen: db1:http":           "listen:",
		"unresponsive_after: 10ms":   "less than 1s",
		"adopt: {0: ''}":             "needs a data directory",
		"parameters: {Port: 1}":      "Port is set by the agent",
		"parameters: {include: x}":   "is not a name",
		"parameters: {a: \"1\\n2\"}": "on one line",
	} {
		if _, err := parseConfig([]byte(config), "/etc"); (err == nil) != (want == "") ||
			!strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: got error %v, want %q", config, err, want)
		}
	}
}

// FuzzConfig: the parameters of a valid configuration are read back as they were written.
func FuzzConfig(f *testing.F) {
	f.Add(`parameters: {work_mem: 4MB, archive_command: 'cp "%p" ''a b'' \ # x'}`)
	f.Fuzz(func(t *testing.T, rest string) {
		c, err := parseConfig([]byte(validConfig+rest), "/etc")
		if err != nil {
			return
		}
		for name, value := range c.Parameters {
			if _, found := stripParameters(formatParameters(map[string]string{name: value}), nil); len(found) != 1 ||
				found[strings.ToLower(name)] != quote(value) {
				t.Errorf("%s = %q: got %v", name, value, found)
			}
		}
	})
}

func TestLateConfirmKeepsTheMembers(t *testing.T) {
	p := &primary{term: &leadership{}}
	p.term.members.Store(&shard.Copy{Generation: 5})
	if err := p.confirm(t.Context(), shard.Copy{Generation: 4}); err == nil || p.term.members.Load().Generation != 5 {
		t.Errorf("got the members of generation %d and the error %v, want generation 5 and an error",
			p.term.members.Load().Generation, err)
	}
}

func TestWALOfAllDiscardedTimelinesIsSetAside(t *testing.T) {
	const size = 0x100 // the size of a WAL segment
	s := &rebuilder{
		local: testInstance(t, state{}),
		copy:  shard.Copy{Async: true, Notify: func() {}},
	}
	discarded := []string{
		"000000020000000000000002", "000000020000000000000003", "00000003.history",
		"000000030000000000000003", "000000030000000000000004",
	}
	err := os.Mkdir(s.local.server.path("pg_wal"), 0o700)
	for _, name := range append([]string{"000000020000000000000001", "000000030000000000000005"}, discarded...) {
		err = errors.Join(err, os.WriteFile(s.local.server.path("pg_wal", name), make([]byte, size), 0o600))
	}
	if err := errors.Join(err, s.setAside(2*size+1, shard.Position{Epoch: 3, Offset: 4*size + 1})); err != nil {
		t.Fatal(err)
	}
	saved, _ := fs.Glob(os.DirFS(filepath.Join(s.local.dir, "set-aside", "3-401")), "*")
	if !slices.Equal(saved, discarded) {
		t.Errorf("saved %v, want %v", saved, discarded)
	}
}

func TestUnreadablePathComesFromProgramsAndQueries(t *testing.T) {
	const message = `could not open file "x": Permission denied`
	_, failed := server{bin: "/bin"}.run(t.Context(), "sh", "-c", `echo "ERROR:  $0" >&2; exit 1`, message)
	for _, err := range []error{failed, &pgconn.PgError{Severity: "ERROR", Message: message}} {
		if got := unreadablePath(fmt.Errorf("clone: %w", err)); got != "x" {
			t.Errorf("%v: got the path %q, want x", err, got)
		}
	}
}

func TestFailoverNeedsMajorityOrAllStandbys(t *testing.T) {
	for _, tc := range []struct {
		voters          uint64
		working         []uint64
		inSyncSet, want bool
	}{
		{voters: 1},
		{voters: 3, working: []uint64{1}},
		{voters: 3, working: []uint64{1, 2}, want: true},
		{voters: 5, working: []uint64{1, 2}},
		{voters: 5, working: []uint64{1, 2, 3}, want: true},
		{voters: 1, inSyncSet: true},
		{voters: 2, inSyncSet: true, working: []uint64{1}, want: true},
		{voters: 3, inSyncSet: true, working: []uint64{1}},
	} {
		c := shard.Copy{Replica: tc.voters, All: tc.inSyncSet}
		for i := range tc.voters {
			c.Members = append(c.Members, shard.Member{Replica: i + 1, Voter: true})
		}
		if got := canReplaceLeader(c, tc.working); got != tc.want {
			t.Errorf("%+v: got %t", tc, got)
		}
	}
}

// testInstance returns a copy in the given state, with an empty data directory and no server.
func testInstance(t *testing.T, st state) *instance {
	t.Helper()
	m := newMachine(Config{Directory: t.TempDir(), Listen: "db1:5432", UnresponsiveAfter: 5 * time.Second})
	m.settings.Store(&Settings{})
	in, err := newInstance(m, 0, slog.New(slog.DiscardHandler))
	if err == nil {
		err = errors.Join(os.MkdirAll(in.server.data, 0o700), in.state.update(func(s *state) { *s = st }))
	}
	if err != nil {
		t.Fatal(err)
	}
	return in
}
