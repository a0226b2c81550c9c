package local

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor"
)

// Suffixes of the directories beside the data directory: new data while it is written, and the previous data until the
// new copy is whole.
const (
	NewSuffix = ".cairn-new"
	OldSuffix = ".cairn-old"
)

var authenticationFileLine = regexp.MustCompile(`(?m)^\s*(hba|ident)_file\s*=\s*'.*/pg_(hba|ident)\.conf'.*\n`)

// Initdb creates the shard's first copy.
func (in *Instance) Initdb(ctx context.Context) error {
	next := in.dirs.NewData()
	if err := errors.Join(in.CheckPort(), os.RemoveAll(next.Data)); err != nil {
		return err
	}
	in.log.Info("creating the database", "path", in.server.Data)
	args := append(in.machine.Settings.Load().Initdb.Args(), "-D", next.Data)
	if file := in.machine.Cfg.SuperuserPasswordFile; file != "" {
		args = append(args, "--pwfile", file)
	}
	if _, err := in.server.Run(ctx, "initdb", args...); err != nil {
		return err
	}
	return in.Install(next, durable.Initialized{SystemID: next.SystemID()})
}

// Install replaces the data directory of a stopped server, and then records an event.
func (in *Instance) Install(next server.Server, installed durable.Event) error {
	id := next.SystemID()
	if err := in.forgetSourcePaths(next); err != nil {
		return err
	}
	if err := errors.Join(conf.WriteFiles(next, conf.ReadFiles(in.server)), next.MarkStandby()); err != nil {
		return err
	}
	dir := in.server.RealPath()
	suffix := OldSuffix
	if previous := in.server.SystemID(); previous != 0 && (previous != id || in.State().Superseded) {
		suffix = in.dirs.KeptSuffix()
		in.Observe(func(o *Observation) {
			o.SetAsideDir = dir + suffix
			o.SetAside = "a database that the leader does not have is in " + dir + suffix
		})
	}
	if err := in.dirs.RemoveSibling(suffix); err != nil {
		return err
	}
	if err := in.dirs.VacateTablespaces(suffix); err != nil {
		return err
	}
	if err := in.dirs.InstallTablespaces(next, NewSuffix); err != nil {
		return err
	}
	if err := os.Rename(dir, dir+suffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := errors.Join(os.Rename(next.Data, dir), supervisor.SyncDir(filepath.Dir(dir))); err != nil {
		return err
	}
	in.ForgetWritten()
	return in.Record(installed)
}

// forgetSourcePaths makes a clone read the pg_hba.conf and pg_ident.conf in its own data directory, if that is where
// the agent writes its rules. Patroni puts their absolute paths into postgresql.conf, and those suit only the source.
func (in *Instance) forgetSourcePaths(clone server.Server) error {
	if file := in.State().HBAFile; file != "" && file != in.server.Path("pg_hba.conf") {
		return nil
	}
	content, err := os.ReadFile(clone.Path("postgresql.conf"))
	if err == nil {
		_, err = supervisor.WriteFile(clone.Path("postgresql.conf"),
			authenticationFileLine.ReplaceAllString(string(content), ""))
	}
	return err
}
