package preflight

import (
	"context"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
)

const manualStart = "manual # set by Cairn, whose server uses the port\n"

// debianCluster is a server that postgresql-common manages.
type debianCluster struct {
	version, name, port, dataDir string
	online                       bool
}

// findDebianCluster returns the cluster that would take the agent's port, or nil. It refuses a cluster with data.
func findDebianCluster(ctx context.Context, cfg *conf.Config) (*debianCluster, error) {
	_, port, _ := net.SplitHostPort(cfg.Listen)                                    // the configuration is valid
	listed, _ := exec.CommandContext(ctx, "pg_lsclusters", "--no-header").Output() // other systems lack the program
	for line := range strings.Lines(string(listed)) {
		fields := append(strings.Fields(line), "", "", "", "", "", "")
		c := &debianCluster{version: fields[0], name: fields[1], port: fields[2], dataDir: fields[5]}
		c.online = strings.HasPrefix(fields[3], "online")
		start, _ := os.ReadFile(c.startFile()) // without the file, the cluster starts at boot
		if c.port != port || !c.online && string(start) == manualStart {
			continue
		}
		if !c.isEmpty(ctx, cfg) {
			return nil, fmt.Errorf("the PostgreSQL cluster %s uses port %s, and may have data: "+
				"adopt it (see docs/how-to/postgres/adopt.md), or give it another port", c, port)
		}
		return c, nil
	}
	return nil, nil
}

// disableDebianCluster stops the cluster of findDebianCluster, and keeps it from starting at boot. Its data stays.
func disableDebianCluster(ctx context.Context, cfg *conf.Config) error {
	c, err := findDebianCluster(ctx, cfg)
	if c == nil {
		return err
	}
	if err := os.WriteFile(c.startFile(), []byte(manualStart), 0o644); err != nil || !c.online {
		return err
	}
	if out, err := exec.CommandContext(ctx, "pg_ctlcluster", c.version, c.name, "stop").CombinedOutput(); err != nil {
		return fmt.Errorf("stop the cluster %s: %w: %s", c, err, out)
	}
	return nil
}

func (c *debianCluster) String() string { return c.version + "/" + c.name }

func (c *debianCluster) startFile() string { return "/etc/postgresql/" + c.String() + "/start.conf" }

// isEmpty reports whether the cluster is known to have only what initdb has created.
func (c *debianCluster) isEmpty(ctx context.Context, cfg *conf.Config) bool {
	if c.online {
		count, err := cfg.RunAsUser(ctx, nil /* env */, "psql", "--cluster", c.String(), "-XAtc", `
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
