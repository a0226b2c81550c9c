package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/shard/profile"
)

// Report is the result of Machine.Check.
type Report struct {
	Problems []error // any of them stops the command; each starts with the name of its check
	Warnings []string
	// Obstacle describes an unused server that has the port, and that profile.StepClear would disable.
	Obstacle string
	// Cluster is the ID of the cluster at Machine.Join, or 0 if it is unknown.
	Cluster uint64
}

// programDirs are those that systemd puts into the PATH of the node, which must find the agent's program.
var programDirs = []string{"/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"}

func (r *Report) refuse(check string, err error) {
	if err != nil {
		r.Problems = append(r.Problems, fmt.Errorf("%s: %w", check, err))
	}
}

// HasStore reports whether a node has ever run on this machine.
func HasStore() bool {
	entries, _ := os.ReadDir(cli.UsualStore) // a missing directory has none
	return len(entries) > 0
}

// Check looks for everything that would keep the machine from working. It changes nothing on the machine, but
// adds the keys that the agent has chosen to m.Keys.
func (m *Machine) Check(ctx context.Context) (r Report) {
	switch {
	case m.Shards > 0 && m.VirtualIP.IsValid():
		r.refuse("virtual IP", errors.New("each shard has its own primary, which the clients find: omit --virtual-ip"))
	case os.Geteuid() != 0:
		r.refuse("user", errors.New("run this command as root"))
	case !exists("/run/systemd/system") || !exists("/usr/lib/systemd/system/cairn.service"):
		r.refuse("package", errors.New("this command needs systemd, and Cairn's package: otherwise use cairn start"))
	case m.Agent != nil && !slices.Contains(programDirs, filepath.Dir(m.Agent.Path)):
		r.refuse("agent", fmt.Errorf("the node would not find %s: move it to /usr/local/bin", m.Agent.Path))
	}
	if len(r.Problems) > 0 {
		return r
	}
	_, err := m.Subnet()
	r.refuse("address", err)
	r.refuse("store", m.checkStore())
	r.refuse("ports", checkPort(ctx, "cairn", "" /* host */, membership.DefaultPort))
	r.refuse("disk", r.checkDisk(ctx, "/var/lib"))
	if m.Join != "" {
		m.checkCluster(ctx, &r)
	}
	synchronized, _ := run(ctx, "timedatectl", "show", "--property=NTPSynchronized", "--value")
	if synchronized != "yes" {
		r.Warnings = append(r.Warnings,
			"clock: it is not known to be synchronized: install chrony or systemd-timesyncd")
	}
	if _, err := m.files(); err != nil {
		r.refuse("files", err)
	} else if m.Agent != nil {
		m.checkAgent(ctx, &r)
	}
	if m.VirtualIP.IsValid() {
		r.refuse("virtual IP", m.checkVirtualIP(ctx))
	}
	return r
}

// Ask runs one step of the agent's checks, with the file that this machine has or would get.
func (m *Machine) Ask(ctx context.Context, step profile.Step, secrets map[string]string) (profile.CheckReport, error) {
	text, err := m.agentFile()
	if err != nil {
		return profile.CheckReport{}, err
	}
	return m.Agent.Check(ctx, profile.CheckRequest{Step: step, File: text, Shards: m.Shards, Secrets: secrets})
}

func (m *Machine) checkAgent(ctx context.Context, r *Report) {
	answer, err := m.Ask(ctx, profile.StepMachine, nil /* secrets */)
	if err != nil {
		r.Problems = append(r.Problems, err)
	}
	r.Warnings, r.Obstacle = append(r.Warnings, answer.Warnings...), answer.Obstacle
	for key, value := range answer.Keys {
		m.Keys[key] = cmp.Or(m.Keys[key], value)
	}
	for _, dir := range answer.Directories {
		r.refuse("disk", r.checkDisk(ctx, dir))
	}
	unit, host := m.Agent.Program(), m.Address.String()
	for _, port := range slices.AppendSeq([]int{m.Agent.HTTPPort}, maps.Values(m.Agent.Ports)) {
		r.refuse("ports", checkPort(ctx, unit, host, strconv.Itoa(port)))
	}
	if m.VirtualIP.IsValid() {
		host = "" // the server may then listen on all addresses
	}
	if err == nil && r.Obstacle == "" { // otherwise the agent may have named the owner of the port
		r.refuse("ports", checkPort(ctx, unit, host, strconv.Itoa(m.Agent.Port)))
	}
	for shard := 1; shard < m.Shards; shard++ {
		r.refuse("ports", checkPort(ctx, unit, host, strconv.Itoa(m.Agent.Port+shard)))
	}
}

// checkStore refuses a store that the same command has not created, because it may belong to another cluster.
func (m *Machine) checkStore() error {
	if node := readNodeFile(); HasStore() && (node.Advertise == nil || (node.Join == nil) != (m.Join == "")) {
		return fmt.Errorf("%s has the store of a node that this command has not set up: see cairn status. "+
			"If that node or its cluster is lost, run systemctl stop cairn, and move that directory away",
			cli.UsualStore)
	}
	return nil
}

// checkPort refuses a port that is in use, unless the unit that needs it is running.
func checkPort(ctx context.Context, unit, host, port string) error {
	if state, _ := run(ctx, "systemctl", "is-active", unit); state == "active" || state == "activating" {
		return nil
	}
	l, err := net.Listen("tcp", net.JoinHostPort(host, port))
	if err != nil {
		return fmt.Errorf("%w: find the program with ss -tlnp", err)
	}
	return l.Close()
}

// checkDisk refuses a directory in memory, and warns of a slow disk.
func (r *Report) checkDisk(ctx context.Context, dir string) error {
	if kind, _ := run(ctx, "stat", "--file-system", "--format=%T", dir); kind == "tmpfs" || kind == "ramfs" {
		return fmt.Errorf("%s is in memory, so a reboot would lose the data: mount a disk there", dir)
	}
	f, err := os.CreateTemp(dir, ".cairn-check")
	if err != nil {
		return err
	}
	var times []time.Duration
	for range syncSamples {
		began := time.Now()
		_, writeErr := f.Write(make([]byte, 8<<10))
		err = errors.Join(err, writeErr, f.Sync())
		times = append(times, time.Since(began))
	}
	slices.Sort(times)
	if median := times[len(times)/2]; median > slowSync {
		r.Warnings = append(r.Warnings, fmt.Sprintf("disk: a sync in %s takes %s, and each commit waits for one",
			dir, median.Round(time.Millisecond)))
	}
	return errors.Join(err, f.Close(), os.Remove(f.Name()))
}
