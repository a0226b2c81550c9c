package setup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"os/user"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/node/membership"
)

// Report is the result of Machine.Check.
type Report struct {
	Problems []error // any of them stops the command; each starts with the name of its check
	Warnings []string
	// Idle is the cluster that Debian's package has created, if it has no data, but would take the port.
	Idle *DebianCluster
	// Cluster is the ID of the cluster at Machine.Join, or 0 if it is unknown.
	Cluster uint64
}

// DebianCluster is a server that postgresql-common manages.
type DebianCluster struct {
	Version, Name string
	Online        bool
	dataDir       string
}

var keepsIPC = regexp.MustCompile(`(?m)^RemoveIPC=(no|false|0|off)\b`)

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

// Check looks for everything that would keep the machine from working. It changes nothing.
func (m *Machine) Check(ctx context.Context) (r Report) {
	switch {
	case os.Geteuid() != 0:
		r.refuse("user", errors.New("run this command as root"))
	case !exists("/run/systemd/system") || !exists("/usr/lib/systemd/system/cairn.service"):
		r.refuse("package", errors.New("this command needs systemd, and Cairn's package: otherwise use cairn start"))
	case m.Postgres != 0 && binDir(m.Postgres) == "":
		r.refuse("postgres", fmt.Errorf("version %d is not installed: apt install postgresql-%[1]d", m.Postgres))
	}
	if len(r.Problems) > 0 {
		return r
	}
	_, err := m.Subnet()
	r.refuse("address", err)
	_, err = m.files()
	r.refuse("files", err)
	r.refuse("store", m.checkStore())
	r.refuse("ports", checkPorts(ctx, "cairn", "", membership.DefaultPort))
	r.refuse("disk", r.checkDisk(ctx, "/var/lib"))
	if m.Join != "" {
		m.checkCluster(ctx, &r)
	}
	synchronized, _ := run(ctx, "timedatectl", "show", "--property=NTPSynchronized", "--value")
	if synchronized != "yes" {
		r.Warnings = append(r.Warnings,
			"clock: it is not known to be synchronized: install chrony or systemd-timesyncd")
	}
	if m.Postgres != 0 {
		m.checkPostgres(ctx, &r)
	}
	if m.Valkey != "" {
		m.checkValkey(ctx, &r)
	}
	if m.VirtualIP.IsValid() {
		r.refuse("virtual IP", m.checkVirtualIP(ctx))
	}
	return r
}

func (m *Machine) checkPostgres(ctx context.Context, r *Report) {
	r.refuse("RemoveIPC", checkRemoveIPC(ctx))
	var err error
	r.Idle, err = findDebianCluster(ctx)
	r.refuse("ports", err)
	ports := []string{m.Agent().healthPort}
	if r.Idle == nil && err == nil {
		ports = append(ports, postgresPort)
	}
	r.refuse("ports", checkPorts(ctx, m.Agent().program(), m.Address.String(), ports...))
	if _, err := exec.LookPath("pgbackrest"); err != nil && m.Backup != nil {
		r.refuse("backup", errors.New("pgBackRest is not installed: apt install pgbackrest"))
	}
	if m.WALDirectory == "" {
		return
	}
	if _, err := run(ctx, "runuser", "-u", "postgres", "--", "test", "-w", m.WALDirectory+"/."); err != nil {
		r.refuse("WAL directory", fmt.Errorf("mount %s, and give it to the user postgres", m.WALDirectory))
	} else {
		r.refuse("WAL directory", r.checkDisk(ctx, m.WALDirectory))
	}
}

// checkStore refuses a store that the same command has not created, because it may belong to another cluster.
func (m *Machine) checkStore() error {
	if node := readNodeFile(); HasStore() && (node.Advertise == nil || (node.Join == nil) != (m.Join == "")) {
		return fmt.Errorf("%s has the store of a node that this command has not set up: see cairn status, "+
			"and move that directory away if its cluster is gone", cli.UsualStore)
	}
	return nil
}

// checkPorts refuses ports that are in use, unless the unit that needs them is running.
func checkPorts(ctx context.Context, unit, host string, ports ...string) (err error) {
	if state, _ := run(ctx, "systemctl", "is-active", unit); state == "active" || state == "activating" {
		return nil
	}
	for _, port := range ports {
		if l, listenErr := net.Listen("tcp", net.JoinHostPort(host, port)); listenErr != nil {
			err = errors.Join(err, fmt.Errorf("%w: find the program with ss -tlnp", listenErr))
		} else {
			err = errors.Join(err, l.Close())
		}
	}
	return err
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

// checkRemoveIPC refuses a machine on which a logout of the user postgres would crash the servers.
func checkRemoveIPC(ctx context.Context) error {
	account, err := user.Lookup("postgres")
	if err != nil {
		return err
	}
	config, _ := run(ctx, "systemd-analyze", "cat-config", "systemd/logind.conf") // without it, the default applies
	if uid, _ := strconv.Atoi(account.Uid); uid >= firstLoginUID && !keepsIPC.MatchString(config) {
		return errors.New("systemd would remove the shared memory of the user postgres at each logout: " +
			"set RemoveIPC=no in /etc/systemd/logind.conf")
	}
	return nil
}

// findDebianCluster returns the cluster of postgresql-common that would take the port, or nil. It refuses a
// cluster with data.
func findDebianCluster(ctx context.Context) (*DebianCluster, error) {
	listed, _ := run(ctx, "pg_lsclusters", "--no-header") // other systems lack the program
	for line := range strings.Lines(listed) {
		fields := append(strings.Fields(line), "", "", "", "", "", "")
		c := &DebianCluster{Version: fields[0], Name: fields[1], Online: strings.HasPrefix(fields[3], "online")}
		c.dataDir = fields[5]
		start, _ := readIfExists(c.startFile()) // without the file, the cluster starts at boot
		if fields[2] != postgresPort || !c.Online && start == manualStart {
			continue
		}
		if !c.isEmpty(ctx) {
			return nil, fmt.Errorf("the PostgreSQL cluster %s uses port %s, and may have data: "+
				"adopt it (see docs/how-to/postgres/adopt.md), or give it another port", c, postgresPort)
		}
		return c, nil
	}
	return nil, nil
}

const manualStart = "manual # set by Cairn, whose server uses the port\n"

func (c *DebianCluster) String() string { return c.Version + "/" + c.Name }

func (c *DebianCluster) startFile() string { return "/etc/postgresql/" + c.String() + "/start.conf" }

// isEmpty reports whether the cluster is known to have only what initdb has created.
func (c *DebianCluster) isEmpty(ctx context.Context) bool {
	if c.Online {
		count, err := run(ctx, "runuser", "-u", "postgres", "--", "psql", "--cluster", c.String(), "-XAtc", `
			select count(*) from (select oid from pg_database union all select oid from pg_authid
			                      union all select oid from pg_class) objects where oid >= `+strconv.Itoa(firstUserOID))
		return err == nil && count == "0"
	}
	var paths []string
	for _, pattern := range []string{"base/*", "base/*/*", "pg_tblspc/*"} {
		matches, _ := fs.Glob(os.DirFS(c.dataDir), pattern) // the pattern is valid
		paths = append(paths, matches...)
	}
	return len(paths) > 0 && !slices.ContainsFunc(paths, func(name string) bool {
		oid, _ := strconv.Atoi(path.Base(name)) // other files have no data of users
		return oid >= firstUserOID
	})
}

// Disable stops the cluster, and keeps it from starting at boot. Its data stays.
func (c *DebianCluster) Disable(ctx context.Context) error {
	_, err := WriteFile(c.startFile(), manualStart, 0o644)
	if err == nil && c.Online {
		_, err = run(ctx, "pg_ctlcluster", c.Version, c.Name, "stop")
	}
	return err
}
