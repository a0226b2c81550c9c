package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"github.com/google/renameio/v2"
	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/platform"
)

// Programs
//
// A machine may have several major versions of PostgreSQL. Each data directory is run by the version in its file
// PG_VERSION. So installing another version changes nothing, and replacing a directory needs no second step that a
// crash could separate from the first.

// programs is one installed major version of PostgreSQL.
type programs struct {
	bin    string // the directory of the programs
	module string // the path of the fencing module, or "" if there is none
	major  int
}

// installations finds the programs for each major version. It is safe for concurrent use.
type installations struct {
	cfg programsConfig

	mu    sync.Mutex
	found map[int]programs
}

// programsConfig has the keys of the agent's configuration file that say where the programs are.
type programsConfig struct{ BinDir, Module, Directory string }

// oldestMinor is the oldest supported minor release of each major version. In older releases, a commit just after the
// server's start may not wait for the standbys. Versions after 17 never had this bug.
var oldestMinor = map[int]int{15: 13, 16: 9, 17: 5}

func newInstallations(cfg programsConfig) *installations {
	return &installations{cfg: cfg, found: map[int]programs{}}
}

// inspect returns the programs in a directory, or an error if the agent cannot use them.
func (all *installations) inspect(ctx context.Context, bin string) (programs, error) {
	p := programs{bin: bin}
	version, err := server{bin: bin}.run(ctx, "postgres", "--version")
	if err != nil {
		return p, fmt.Errorf("bin_dir: %w", err)
	}
	var minor int
	_, _ = fmt.Sscanf(version, "postgres (PostgreSQL) %d.%d", &p.major, &minor) // a beta has no minor version
	if p.major < 15 || minor < oldestMinor[p.major] {
		return p, fmt.Errorf("%s has PostgreSQL %d.%d: want at least 15.13, 16.9 or 17.5", bin, p.major, minor)
	}
	p.module, err = all.cfg.modulePath(ctx, p)
	return p, err
}

// inspectRemote is inspect for a directory that another machine has named. It runs only programs that an administrator
// of this machine has installed, so that an admin of the cluster cannot get a shell by uploading a file.
func (all *installations) inspectRemote(ctx context.Context, bin string) (programs, error) {
	var configured syscall.Stat_t
	_ = syscall.Stat(all.cfg.BinDir, &configured) // if it was uninstalled, only root counts
	for _, path := range []string{bin, filepath.Join(bin, "postgres")} {
		var file syscall.Stat_t
		if !filepath.IsAbs(path) || syscall.Stat(path, &file) != nil {
			return programs{}, fmt.Errorf(
				"%s has no PostgreSQL: name the absolute path of the directory that contains the program postgres", bin)
		}
		if file.Uid != 0 && file.Uid != configured.Uid || file.Mode&0o002 != 0 {
			return programs{}, fmt.Errorf("%s must belong to root or to the owner of %s, and not be writable by others",
				path, all.cfg.BinDir)
		}
	}
	return all.inspect(ctx, bin)
}

// find returns the programs of a major version. It looks in bin_dir, then in the directory that was remembered, and
// then in the usual places.
func (all *installations) find(major int) (programs, error) {
	all.mu.Lock()
	defer all.mu.Unlock()
	if p, ok := all.found[major]; ok {
		return p, nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), inspectTimeout)
	defer cancel()
	dirs := []string{all.cfg.BinDir}
	if remembered, err := os.Readlink(all.link(major)); err == nil {
		dirs = append(dirs, remembered)
	}
	for _, dir := range slices.Concat(dirs, BinDirs()) {
		if p, err := all.inspect(ctx, dir); p.major == major {
			if err = errors.Join(err, ctx.Err()); err == nil { // a timeout may have hidden the module
				all.found[major] = p
			}
			return p, err
		}
	}
	return programs{}, fmt.Errorf("version %d was not found on this machine: install it, or set bin_dir", major)
}

// remember makes find return p, also after a restart of the agent, unless bin_dir then has the same major version.
func (all *installations) remember(p programs) error {
	all.mu.Lock()
	defer all.mu.Unlock()
	if err := errors.Join(renameio.Symlink(p.bin, all.link(p.major)), platform.SyncDir(all.cfg.Directory)); err != nil {
		return err
	}
	all.found[p.major] = p
	return nil
}

func (all *installations) link(major int) string {
	return filepath.Join(all.cfg.Directory, fmt.Sprint("bin-", major))
}

// matching returns the programs for a copy of another server. Its last resort is the directory in which the other
// machine has them.
func (all *installations) matching(ctx context.Context, other *pgx.Conn) (programs, error) {
	var major int
	var bin string
	if err := other.QueryRow(ctx, `
		select current_setting('server_version_num')::int / 10000, setting from pg_config where name = 'BINDIR'`,
	).Scan(&major, &bin); err != nil {
		return programs{}, err
	}
	p, err := all.find(major)
	if err == nil {
		return p, nil
	}
	if p, err := all.inspectRemote(ctx, bin); err == nil && p.major == major {
		return p, all.remember(p)
	}
	return p, refuse("the primary runs PostgreSQL %d from %s, but %w", major, bin, err)
}

// programsInUse returns the versions that run this node's copies, or the version in bin_dir if there is no copy. The
// settings must suit only those versions, and the others may be uninstalled.
func (a *Agent) programsInUse(ctx context.Context) ([]programs, error) {
	var used []programs
	for _, m := range a.allCopies() {
		if p := m.local.server.programs(); p.major != 0 && !slices.Contains(used, p) {
			used = append(used, p)
		}
	}
	if len(used) > 0 {
		return used, nil
	}
	p, err := a.machine.installed.inspect(ctx, a.cfg.BinDir)
	return []programs{p}, err
}

// at returns the server on another data directory.
func (s server) at(data string) server {
	s.data = data
	return s
}

// major returns the major version of the data directory, or 0 if there is no data.
func (s server) major() int {
	version, _ := os.ReadFile(s.path("PG_VERSION"))
	major, _ := strconv.Atoi(strings.TrimSpace(string(version)))
	return major
}

// programs returns the programs for the data directory. If there is no data, or if its version is not installed, the
// result has only the directory s.bin. checkVersion reports the latter.
func (s server) programs() programs {
	if major := s.major(); major != 0 && s.installed != nil {
		if p, err := s.installed.find(major); err == nil {
			return p
		}
	}
	return programs{bin: s.bin}
}

// program returns the path of one of PostgreSQL's programs.
func (s server) program(name string) string { return filepath.Join(s.programs().bin, name) }

// withModule returns a list of libraries that starts with the module, if there is one.
func (p programs) withModule(libraries string) string {
	if p.module == "" {
		return libraries
	}
	return strings.TrimSuffix(`"`+p.module+`",`+libraries, ",")
}
