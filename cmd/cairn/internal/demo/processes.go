package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/platform"
)

// database runs the processes of a database, each of which has a Cairn node.
type database struct {
	program, dir string
	group        string
	args         func(*process) []string // of program
	token        string                  // makes the cluster secure, unless it is empty
	network      *network                // nil if the processes reach each other directly
	inherited    []*os.File              // stay open in the processes, and in all that they start

	keep func(*process) // runs a process in the background until the demo ends; runProcesses sets it

	mu        sync.Mutex // guards processes, and their states
	processes []*process
}

type process struct {
	Name, Dir string
	Zone      string   // may be empty
	Address   string   // where others reach the Cairn node
	Host      string   // the value of --host for that node
	Endpoint  string   // where others reach the database
	Join      []string // the addresses with which the node finds its cluster
	// Behind maps Address and Endpoint to where the process listens, if it is behind the relays of a network.
	Behind map[string]string

	state processState
}

type processState struct {
	pid    int  // 0: the process does not run
	isDead bool // it was killed for good
}

// newDatabase prepares count processes of a program. The caller must set group and args.
func newDatabase(program string, count int) (*database, error) {
	listeners, err := listenForNodes(count)
	if err != nil {
		return nil, err
	}
	var addresses []string
	for _, l := range listeners {
		addresses = append(addresses, l.Addr().String())
		err = errors.Join(err, l.Close()) // frees the port for the process, or its relay
	}
	if err != nil {
		return nil, err
	}
	d := &database{program: program}
	d.dir, err = os.MkdirTemp("", "cairn-demo-")
	for _, address := range addresses {
		d.processes = append(d.processes, d.nextProcess(address, addresses))
	}
	return d, err
}

// nextProcess returns a process that is named after its place in d.processes.
func (d *database) nextProcess(address string, join []string) *process {
	name := "demo" + strconv.Itoa(len(d.processes)+1)
	return &process{Name: name, Dir: filepath.Join(d.dir, name), Address: address, Host: address, Join: join}
}

// runProcesses starts the processes, and calls run. The context of run ends with ctx, or when a process fails. The
// other processes are killed only when run has returned.
func (d *database) runProcesses(ctx context.Context, run func(context.Context) error) error {
	running, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	alive, kill := context.WithCancel(context.WithoutCancel(ctx))
	var wg sync.WaitGroup
	defer wg.Wait()
	defer kill()
	d.keep = func(p *process) {
		wg.Go(func() {
			if err := d.keepRunning(alive, p); err != nil {
				fail(err)
			}
		})
	}
	for _, p := range d.processes {
		d.keep(p)
	}
	control, err := listenForControl(d.dir)
	if err != nil {
		return fmt.Errorf("demo: %w", err)
	}
	wg.Go(func() { control.serve(alive, d.execute) })
	err = run(running)
	switch _, isVerdict := errors.AsType[*cli.ExitError](err); {
	case isVerdict:
		return err
	case ctx.Err() != nil:
		return nil
	case running.Err() != nil:
		err = context.Cause(running)
	case err == nil:
		return nil
	}
	return fmt.Errorf("demo: %w", err)
}

// keepRunning restarts a process whenever a signal has ended it. It returns nil when ctx ends, or when the process was
// killed for good.
func (d *database) keepRunning(ctx context.Context, p *process) error {
	for {
		err := d.run(ctx, p)
		if ctx.Err() != nil || errors.Is(err, errDead) {
			return nil
		}
		if exit, ok := errors.AsType[*exec.ExitError](err); err != nil && (!ok || exit.Exited()) {
			log, _ := os.ReadFile(p.Dir + ".log") // the error is useful without it
			return fmt.Errorf("%s failed: %w\n%s", p.Name, err, log[max(0, len(log)-logTail):])
		}
		select {
		case <-time.After(restartDelay):
		case <-ctx.Done():
			return nil
		}
	}
}

var errDead = errors.New("the process was killed for good")

// run runs a process once. Its relays end with it, so that its addresses refuse connections.
func (d *database) run(ctx context.Context, p *process) error {
	log, err := os.OpenFile(p.Dir+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	for address, target := range p.Behind {
		l, err := net.Listen("tcp", address)
		if err != nil {
			return err
		}
		go func() { stop(d.network.relay(ctx, l, target, p.Zone)) }()
	}
	c := exec.CommandContext(ctx, d.program, d.args(p)...)
	c.Env = append(os.Environ(), cli.TokenEnv+"="+d.token)
	c.Stdout, c.Stderr, c.ExtraFiles = log, log, d.inherited
	c.SysProcAttr = platform.DependentChild() // Ctrl-C reaches only this process, which then kills the others
	if err := d.start(c, p); err != nil {
		return err
	}
	err = c.Wait()
	d.mu.Lock()
	defer d.mu.Unlock()
	p.state.pid = 0
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// start holds the lock until the process ID is recorded, so that the network knows the zone of every connection.
func (d *database) start(c *exec.Cmd, p *process) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if p.state.isDead {
		return errDead
	}
	if err := c.Start(); err != nil {
		return err
	}
	p.state.pid = c.Process.Pid
	return nil
}

// kill kills a process as kill -9 does.
func (d *database) kill(name string, forGood bool) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	p := d.processes[slices.IndexFunc(d.processes, func(p *process) bool { return p.Name == name })]
	if p.state.pid == 0 {
		return fmt.Errorf("%s is not running", name)
	}
	if err := platform.Kill(p.state.pid); err != nil {
		return fmt.Errorf("kill %s (process %d): %w", name, p.state.pid, err)
	}
	p.state = processState{isDead: forGood}
	return nil
}

// list returns a copy of each process for which wanted returns true.
func (d *database) list(wanted func(process) bool) (all []process) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, p := range d.processes {
		if wanted(*p) {
			all = append(all, *p)
		}
	}
	return all
}

func anyProcess(process) bool  { return true }
func isRunning(p process) bool { return p.state.pid != 0 }

// isReachable reports whether a process runs, and is not cut off.
func (d *database) isReachable(p process) bool { return isRunning(p) && !d.isCut(p.Zone) }

func (d *database) isCut(zone string) bool {
	if d.network == nil {
		return false
	}
	cut, _ := d.network.cutZones()
	return cut[zone]
}

// host returns the value of --host for the first node that is reachable, or for the first node if none is.
func (d *database) host() string {
	return append(d.list(d.isReachable), d.list(anyProcess)...)[0].Host
}

func (d *database) zonesOfProcesses() map[int]string {
	zones := map[int]string{}
	for _, p := range d.list(isRunning) {
		zones[p.state.pid] = p.Zone
	}
	return zones
}

// remove deletes the files of processes that have ended.
func (d *database) remove(out io.Writer) error {
	err := os.RemoveAll(d.dir)
	if err == nil {
		_, err = fmt.Fprintln(out, "\nstopped the processes, and deleted their data")
	}
	return err
}

func namesOf(all []process) (names []string) {
	for _, p := range all {
		names = append(names, p.Name)
	}
	return names
}

func addressesOf(all []process) (addresses []string) {
	for _, p := range all {
		addresses = append(addresses, p.Address)
	}
	return addresses
}
