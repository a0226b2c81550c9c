package faulttest

import (
	"cmp"
	"context"
	"errors"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/loopdisk"
	"github.com/cairndb/cairn/internal/testnet"
	"github.com/cairndb/cairn/shard"
)

// Group is the name of the shard group.
const Group = "db"

// Config describes the system under test. Port, Data, Dial, and either Agent or Embedded are required.
type Config struct {
	// Agent returns the command line of a machine's agent, and may write its configuration file. Run calls it before
	// each start.
	Agent func(Machine) ([]string, error)
	// Embedded replaces Agent for a database that runs its Cairn node in the same process. It returns the command line
	// of that process, which must start the node as described, and serve the group Group at Machine.IP and Port. The
	// process must exit if cairn.Start fails. Run calls Embedded before each start.
	Embedded func(Machine, Node) ([]string, error)
	// Port is the port of the database's endpoint. Its other connections must use one of the next nine ports.
	Port int
	// Data is a pattern for the server's data below Machine.Dir, without the files of the agent, such as "*/data".
	Data string
	// Dial returns a client of one machine's copy of a shard. It must not fail if the server is down.
	Dial func(Machine, shard.ID) (Client, error)

	// Create has further arguments of cairn shard-group create, such as --storage mydb or failover_after=1s.
	Create []string
	// Init prepares a new shard on its leader, for example by creating a table. It is repeated until it succeeds.
	Init func(context.Context, Machine, shard.ID) error
	// DialLeader returns a client that finds the leader as applications do. The default asks Cairn's shard map,
	// and tries the other machines after an error.
	DialLeader func([]Machine, shard.ID) (Client, error)
	// ReadCopy returns all numbers of a copy, even if it is a follower. If it is set, all copies must be equal after
	// each fault.
	ReadCopy func(context.Context, Machine, shard.ID) ([]int64, error)
	// UseDisk makes a server need more disk space, if it has allocated some in advance. The fault fill-disk calls it.
	UseDisk func(context.Context, Machine)
	// Occupy sends a write to shard 0 that keeps the server from answering others for a duration, such as a script. It
	// must fail on a follower, and when its connection breaks. Without it, the fault busy-server is left out.
	Occupy func(context.Context, Machine, time.Duration) error

	// MaxOutage limits the time without writes while a majority is unharmed. The default is 15 s.
	MaxOutage time.Duration
	// MaxDiskOutage replaces MaxOutage for a disk that hangs. The default is 50 s.
	MaxDiskOutage time.Duration
	// MaxHangOutage replaces MaxOutage for a leader whose server hangs while its agent runs. An agent may wait longer
	// for such a server than Cairn waits for a lease. The default is MaxOutage.
	MaxHangOutage time.Duration
	// Limits explains, by the name of a fault, why the database cannot keep its guarantees under it. Such a fault runs,
	// and the table shows its harm, but the test does not fail.
	Limits map[string]string
	// Pause is the time between two requests of a client. The default is 20 ms.
	Pause time.Duration

	// Shards is the number of shards, each of which has its own clients. Faults aim at shard 0. The default is 1.
	Shards int
	// Sites lists the number of machines at each site. The default is three sites with one machine each. Machines that
	// get no copy are spares.
	Sites []int
	// Witness leaves the last site without agents. Create must then ask for a witness.
	Witness bool
	// NodeFlags are further flags of cairn start.
	NodeFlags []string
	// Select is a regular expression that limits the faults to those whose names match it. The default is all.
	Select string
	// Sequence lists the names of the faults to run, in order. A name may be repeated. The default is all faults.
	// In a sequence, a switchover is a single hand-over, and the clients keep their pauses.
	Sequence []string
	// Around lets a test watch its own applications. It is called in the subtest of each fault, and must call play,
	// which returns when the cluster has recovered.
	Around func(t *testing.T, fault string, machines []Machine, play func())
	// Chores are run alone, and together with faults. They replace the plain faults.
	Chores []Chore
	// Pairs is a number of faults that each combine two random ones. They replace the plain faults. Seed chooses them,
	// and the faults that accompany Chores.
	Pairs int
	Seed  uint64

	// Manager replaces Cairn. Agent then returns the command of the manager's process, and DialLeader is required.
	Manager Manager
	// Server returns the command line of a server that no agent starts.
	Server func(Machine) ([]string, error)
}

// Client keeps a set of numbers in one shard. It connects when necessary, and gives up when a context ends. Run uses
// each client in one goroutine at a time.
type Client interface {
	// Write adds a number. After an error, the write may or may not have taken effect. confirmed reports that another
	// copy has the write too. It is always true if the database waits for other copies, and always false if the
	// database cannot tell.
	Write(ctx context.Context, number int64) (confirmed bool, err error)
	// Read returns the numbers in [from, to), in any order. It must fail unless the server claims that its answer is
	// current. So it fails on a follower, unless followers serve linearizable reads.
	Read(ctx context.Context, from, to int64) ([]int64, error)
	Close() error
}

// ErrInconsistent fails the test if a Client returns or wraps it. A client uses it to report a broken invariant of its
// own, such as a transaction that was half applied.
var ErrInconsistent = errors.New("inconsistent data")

// Machine is a machine of the cluster.
type Machine struct {
	Name   string // such as m1
	IP     string
	Peers  []string // the addresses of all machines in order, including this one
	Dir    string   // for the files of the agent and the database, on a disk that the faults affect
	Socket string   // the Unix socket in Dir on which the agent must listen
	Etc    string   // a directory for configuration files, which no fault affects

	machine *machine
}

// Node has the fields of cairn.Config that an embedded node needs. The node must also be Insecure.
type Node struct {
	Name        string
	Store       string // on another disk than Machine.Dir
	Listen      string
	Join        []string // the addresses of all nodes, which found the cluster together
	Zone        string   // for the locality zone=Zone
	ReplaceLost bool
}

// ServerPIDs returns the processes of the machine, except for its node and its agent.
func (m Machine) ServerPIDs() []int { return m.machine.serverPIDs() }

// Manager is a system other than Cairn that chooses the leader of one shard.
type Manager interface {
	// Leader returns the leader. It fails unless all followers have caught up, and the manager could fail over.
	Leader(context.Context, []Machine) (Machine, error)
	// Switch starts a planned change of the leader.
	Switch(ctx context.Context, leader Machine) error
}

// Chore is work of an administrator that disturbs a server, such as locking a catalog. It is not a fault, so it must
// cause no failover. It must not prevent a failover either.
type Chore struct {
	Name string
	// Do disturbs shard 0, and undoes that before it returns. Its context ends with the fault, or after ChoreTime if
	// there is none. The first copy is the leader, and the second is the follower at which faults aim.
	//
	// Do calls started once the disturbance is in effect, which must be within ChoreTime. Only then does the fault
	// begin. Any error fails the test, so Do must not return the errors that a fault causes in its connections.
	Do func(ctx context.Context, copies []Machine, started func()) error
	// Delay is the time for which the chore may rightly delay a failover.
	Delay time.Duration
}

// Run injects each fault in a subtest, logs a table of the results, and returns them.
func Run(t *testing.T, cfg Config) Report {
	t.Helper()
	r, faults := newRunner(t, cfg)
	defer r.closeCluster()
	for _, f := range faults {
		t.Run(f.name, func(t *testing.T) { r.run(t, f) })
	}
	t.Logf("the longest time without writes, and all harm, for each fault:\n\n%s\n%s", r.report, r.guarantees)
	return r.report
}

// newRunner checks a configuration, and returns the faults that it selects.
func newRunner(t *testing.T, cfg Config) (*runner, []fault) {
	t.Helper()
	switch {
	case (cfg.Agent == nil) == (cfg.Embedded == nil) || cfg.Port == 0 || cfg.Data == "" || cfg.Dial == nil:
		t.Fatal("faulttest: the Config needs Port, Data, Dial, and either Agent or Embedded")
	case cfg.Manager != nil && cfg.DialLeader == nil:
		t.Fatal("faulttest: a Config with a Manager needs DialLeader")
	case cfg.Embedded != nil && (cfg.Manager != nil || cfg.Server != nil || cfg.NodeFlags != nil):
		t.Fatal("faulttest: a Config with Embedded cannot have a Manager, a Server or NodeFlags")
	}
	cfg.setDefaults()
	selected, err := regexp.Compile(cfg.Select)
	if err != nil {
		t.Fatal("faulttest: Config.Select:", err)
	}
	faults := slices.DeleteFunc(catalog(cfg), func(f fault) bool { return !selected.MatchString(f.name) })
	if len(faults) == 0 {
		t.Fatalf("faulttest: Config.Select: no fault matches %q", cfg.Select)
	}
	if cfg.Sequence != nil {
		faults = inSequence(t, faults, cfg.Sequence)
	}
	return &runner{t: t, cfg: cfg, noNetwork: testnet.Check(), noDevices: loopdisk.Check()}, faults
}

func inSequence(t *testing.T, faults []fault, names []string) (sequence []fault) {
	t.Helper()
	for _, name := range names {
		i := slices.IndexFunc(faults, func(f fault) bool { return f.name == name })
		if i < 0 {
			t.Fatalf("faulttest: Config.Sequence: there is no fault %q", name)
		}
		f := faults[i]
		if f.hurried {
			f.hurried = false
			f.inject = func(s *scene) { s.switchOver(1) }
		}
		sequence = append(sequence, f)
	}
	return sequence
}

func (cfg *Config) setDefaults() {
	cfg.MaxOutage = cmp.Or(cfg.MaxOutage, defaultMaxOutage)
	cfg.MaxDiskOutage = cmp.Or(cfg.MaxDiskOutage, defaultMaxDiskOutage)
	cfg.MaxHangOutage = cmp.Or(cfg.MaxHangOutage, cfg.MaxOutage)
	cfg.Pause = cmp.Or(cfg.Pause, defaultPause)
	cfg.Shards = cmp.Or(cfg.Shards, 1)
	if cfg.Around == nil {
		cfg.Around = func(_ *testing.T, _ string, _ []Machine, play func()) { play() }
	}
	if cfg.Sites == nil {
		cfg.Sites = []int{1, 1, 1}
	}
}

// runner runs the faults of one call of Run or Endure.
type runner struct {
	t                    *testing.T // outlives the cluster
	cfg                  Config
	noNetwork, noDevices error

	cairn      string   // the path of the binary, once it is built
	cluster    *cluster // nil until a fault needs one
	startErr   error    // why the last cluster has not started; the next would fare no better
	report     Report
	guarantees string // of the last cluster
}

// run plays a fault, and gives up the cluster if the fault may have harmed it.
func (r *runner) run(t *testing.T, f fault) {
	result := r.playAndJudge(t, f)
	if len(result.Violations) > 0 || result.Down != "" || f.destroys {
		r.closeCluster()
	}
}

func (r *runner) playAndJudge(t *testing.T, f fault) Result {
	missing := r.noNetwork
	if f.needsDevice {
		missing = cmp.Or(missing, r.noDevices)
	}
	if missing != nil {
		r.report = append(r.report, Result{Fault: f.name, Skipped: missing.Error()})
		t.Skip("SKIPPED:", missing)
	}
	if r.cluster == nil && r.startErr == nil {
		r.startErr = r.startCluster()
	}
	if r.startErr != nil {
		t.Fatal("start the cluster:", r.startErr)
	}
	c := r.cluster
	var result Result
	var err error
	r.cfg.Around(t, f.name, c.public(), func() { result, err = c.play(t.Context(), f) })
	if reason, ok := errors.AsType[inapplicable](err); ok {
		t.Skip(reason)
	}
	if err != nil {
		result.Violations = append(result.Violations, "the test could not finish: "+err.Error())
	}
	if err == nil && len(result.Violations) > 0 {
		result.Limit = r.cfg.Limits[f.name]
	}
	r.report = append(r.report, result)
	t.Logf("%d writes; %s", result.Writes, result)
	for _, v := range result.Violations {
		if result.Limit != "" {
			t.Logf("%s; this is a known limit: %s", v, result.Limit)
		} else {
			t.Error(v)
		}
	}
	if t.Failed() {
		c.keepLogs = true
		t.Log("the logs are in", c.logs)
	}
	return result
}

func (r *runner) startCluster() (err error) {
	if r.cairn == "" && r.cfg.Manager == nil {
		r.cairn, err = findCairn(r.t)
		if err != nil {
			return err
		}
	}
	r.cluster, err = startCluster(r.t.Context(), r.cfg, r.cairn, r.noDevices == nil)
	if err == nil && r.cfg.Manager == nil {
		r.guarantees = r.cluster.promises.String()
	}
	return err
}

func (r *runner) closeCluster() {
	if r.cluster == nil {
		return
	}
	if err := r.cluster.close(); err != nil {
		r.t.Error("remove the cluster:", err)
	}
	r.cluster = nil
}
