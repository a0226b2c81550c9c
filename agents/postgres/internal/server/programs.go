package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"github.com/google/renameio/v2"
	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Programs
//
// A machine may have several major versions of PostgreSQL. Each data directory is run by the version in its file
// PG_VERSION. So installing another version changes nothing, and replacing a directory needs no second step that a
// crash could separate from the first.

// Programs is one installed major version of PostgreSQL.
type Programs struct {
	Bin    string // the directory of the programs
	Module string // the path of the fencing module, or "" if there is none
	Major  int
}

// Installations finds the programs for each major version. It is safe for concurrent use.
type Installations struct {
	cfg ProgramsConfig

	mu    sync.Mutex
	found map[int]Programs
}

// ProgramsConfig has the keys of the agent's configuration file that say where the programs are.
type ProgramsConfig struct{ BinDir, Module, Directory string }

// oldestMinor is the oldest supported minor release of each major version. In older releases, a commit just after the
// server's start may not wait for the standbys. Versions after 17 never had this bug.
var oldestMinor = map[int]int{15: 13, 16: 9, 17: 5}

// NewInstallations looks for no programs yet: it finds each version when that is first needed.
func NewInstallations(cfg ProgramsConfig) *Installations {
	return &Installations{cfg: cfg, found: map[int]Programs{}}
}

// Inspect returns the programs in a directory, or an error if the agent cannot use them.
func (all *Installations) Inspect(ctx context.Context, bin string) (Programs, error) {
	p := Programs{Bin: bin}
	version, err := Server{Bin: bin}.Run(ctx, "postgres", "--version")
	if err != nil {
		return p, fmt.Errorf("bin_dir: %w", err)
	}
	var minor int
	_, _ = fmt.Sscanf(version, "postgres (PostgreSQL) %d.%d", &p.Major, &minor) // a beta has no minor version
	if p.Major < 15 || minor < oldestMinor[p.Major] {
		return p, fmt.Errorf("%s has PostgreSQL %d.%d: want at least 15.13, 16.9 or 17.5", bin, p.Major, minor)
	}
	p.Module, err = all.cfg.modulePath(ctx, p)
	return p, err
}

// InspectRemote is inspect for a directory that another machine has named. It runs only programs that an administrator
// of this machine has installed, so that an admin of the cluster cannot get a shell by uploading a file.
func (all *Installations) InspectRemote(ctx context.Context, bin string) (Programs, error) {
	var configured syscall.Stat_t
	_ = syscall.Stat(all.cfg.BinDir, &configured) // if it was uninstalled, only root counts
	for _, path := range []string{bin, filepath.Join(bin, "postgres")} {
		var file syscall.Stat_t
		if !filepath.IsAbs(path) || syscall.Stat(path, &file) != nil {
			return Programs{}, fmt.Errorf(
				"%s has no PostgreSQL: name the absolute path of the directory that contains the program postgres", bin)
		}
		if file.Uid != 0 && file.Uid != configured.Uid || file.Mode&0o002 != 0 {
			return Programs{}, fmt.Errorf("%s must belong to root or to the owner of %s, and not be writable by others",
				path, all.cfg.BinDir)
		}
	}
	return all.Inspect(ctx, bin)
}

// Find returns the programs of a major version. It looks in bin_dir, then in the directory that was remembered, and
// then in the usual places.
func (all *Installations) Find(major int) (Programs, error) {
	all.mu.Lock()
	defer all.mu.Unlock()
	if p, ok := all.found[major]; ok {
		return p, nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), InspectTimeout)
	defer cancel()
	dirs := []string{all.cfg.BinDir}
	if remembered, err := os.Readlink(all.link(major)); err == nil {
		dirs = append(dirs, remembered)
	}
	for _, dir := range slices.Concat(dirs, BinDirs()) {
		if p, err := all.Inspect(ctx, dir); p.Major == major {
			if err = errors.Join(err, ctx.Err()); err == nil { // a timeout may have hidden the module
				all.found[major] = p
			}
			return p, err
		}
	}
	return Programs{}, fmt.Errorf("version %d was not found on this machine: install it, or set bin_dir", major)
}

// Remember makes find return p, also after a restart of the agent, unless bin_dir then has the same major version.
func (all *Installations) Remember(p Programs) error {
	all.mu.Lock()
	defer all.mu.Unlock()
	linkErr := renameio.Symlink(p.Bin, all.link(p.Major))
	if err := errors.Join(linkErr, disk.SyncDir(all.cfg.Directory)); err != nil {
		return err
	}
	all.found[p.Major] = p
	return nil
}

func (all *Installations) link(major int) string {
	return filepath.Join(all.cfg.Directory, fmt.Sprint("bin-", major))
}

// Matching returns the programs for a copy of another server. Its last resort is the directory in which the other
// machine has them.
func (all *Installations) Matching(ctx context.Context, other *pgx.Conn) (Programs, error) {
	var major int
	var bin string
	if err := other.QueryRow(ctx, `
		select current_setting('server_version_num')::int / 10000, setting from pg_config where name = 'BINDIR'`,
	).Scan(&major, &bin); err != nil {
		return Programs{}, err
	}
	p, err := all.Find(major)
	if err == nil {
		return p, nil
	}
	if p, err := all.InspectRemote(ctx, bin); err == nil && p.Major == major {
		return p, all.Remember(p)
	}
	return p, tasks.Refuse("the primary runs PostgreSQL %d from %s, but %w", major, bin, err)
}

// At returns the server on another data directory.
func (s Server) At(data string) Server {
	s.Data = data
	return s
}

// Major returns the major version of the data directory, or 0 if there is no data.
func (s Server) Major() int {
	version, _ := os.ReadFile(s.Path("PG_VERSION"))
	major, _ := strconv.Atoi(strings.TrimSpace(string(version)))
	return major
}

// Programs returns the programs for the data directory. If there is no data, or if its version is not installed, the
// result has only the directory s.bin. CheckVersion reports the latter.
func (s Server) Programs() Programs {
	if major := s.Major(); major != 0 && s.Installed != nil {
		if p, err := s.Installed.Find(major); err == nil {
			return p
		}
	}
	return Programs{Bin: s.Bin}
}

// program returns the path of one of PostgreSQL's programs.
func (s Server) program(name string) string { return filepath.Join(s.Programs().Bin, name) }

// WithModule returns a list of libraries that starts with the module, if there is one.
func (p Programs) WithModule(libraries string) string {
	if p.Module == "" {
		return libraries
	}
	return strings.TrimSuffix(`"`+p.Module+`",`+libraries, ",")
}

// CheckVersion returns a refusal if the programs for the data directory are not installed.
func (s Server) CheckVersion() error {
	if _, err := os.ReadFile(s.Path("PG_VERSION")); err != nil {
		return err
	}
	if _, err := s.Installed.Find(s.Major()); err != nil {
		return tasks.Refuse("%s has data of PostgreSQL %d, but %w", s.Data, s.Major(), err)
	}
	return nil
}

// CheckInstallation returns a message if a program of PostgreSQL is missing, or if the data directory has permissions
// with which the server would not start.
func (s Server) CheckInstallation() string {
	for _, program := range []string{"postgres", "pg_controldata"} {
		if path := s.program(program); !disk.Exists(path) {
			return fmt.Sprintf("the server would not start: %s is missing: install it again", path)
		}
	}
	if info, err := os.Stat(s.Data); err == nil && info.Mode()&0o027 != 0 {
		return fmt.Sprintf("the server would not start: %s needs mode 0700 or 0750", s.Data)
	}
	return ""
}

// BinDirs returns the directories with the programs of the installed versions of PostgreSQL, oldest first. Without
// the layout of Debian or RHEL, it looks in PATH.
func BinDirs() (dirs []string) {
	found, _ := filepath.Glob("/usr/lib/postgresql/[1-9][0-9]/bin/postgres") // the pattern is valid
	if len(found) == 0 {
		found, _ = filepath.Glob("/usr/pgsql-[1-9][0-9]/bin/postgres")
	}
	if path, err := exec.LookPath("postgres"); len(found) == 0 && err == nil {
		found = []string{path}
	}
	for _, path := range found {
		dirs = append(dirs, filepath.Dir(path))
	}
	return dirs
}
