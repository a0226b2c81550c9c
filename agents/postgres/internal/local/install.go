package local

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Suffixes of the scratch directories beside the data directory. The previous data has datadir.OldSuffix until the
// new copy is whole.
const (
	NewSuffix    = ".cairn-new"    // while initdb or a clone writes it
	StagedSuffix = ".cairn-staged" // while a restore or an upgrade builds it
)

var authenticationFileLine = regexp.MustCompile(`(?m)^\s*(hba|ident)_file\s*=\s*'.*/pg_(hba|ident)\.conf'.*\n`)

// Initdb creates the shard's first copy.
func (in *Instance) Initdb(ctx context.Context) error {
	next := in.dirs.NewData()
	if err := errors.Join(in.CheckPort(), in.dirs.RemoveNewData()); err != nil {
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
	if err := in.dirs.RemoveOldData(); err != nil {
		return err
	}
	kept, err := in.Vacate(func(l datadir.Label) error {
		if in.server.SystemID() != id {
			return errors.New("the leader has another database")
		}
		return in.ProveReplaceable(l)
	})
	if kept != "" {
		in.Observe(func(o *Observation) {
			o.SetAsideDir = kept
			o.Divergence.SetAside = "a database that the leader does not have is in " + kept
		})
	}
	if err != nil {
		return err
	}
	if err := in.MoveIn(next, NewSuffix, in.State().Epoch); err != nil {
		return err
	}
	in.ForgetWritten()
	return in.Record(installed)
}

// MoveIn makes the sibling with a suffix the data directory, after Vacate or MoveAside. It labels that
// directory with the epoch e.
func (in *Instance) MoveIn(next server.Server, suffix string, e shard.Epoch) error {
	if in.Data().HasFiles() { // checked before the tablespaces move
		return fmt.Errorf("%s has files again, as if its volume was just mounted", in.server.Data)
	}
	if err := in.dirs.installTablespaces(next, suffix); err != nil {
		return err
	}
	if err := in.Data().Install(next.Data); err != nil {
		return err
	}
	in.Data().SetLabel(e, datadir.Redundant)
	return nil
}

// forgetSourcePaths makes a clone read the pg_hba.conf and pg_ident.conf in its own data directory, if that is where
// the agent writes its rules. Patroni puts their absolute paths into postgresql.conf, and those suit only the source.
func (in *Instance) forgetSourcePaths(clone server.Server) error {
	if file := in.State().HBAFile; file != "" && file != in.server.Path("pg_hba.conf") {
		return nil
	}
	content, err := os.ReadFile(clone.Path("postgresql.conf"))
	if err == nil {
		_, err = disk.WriteFile(clone.Path("postgresql.conf"),
			authenticationFileLine.ReplaceAllString(string(content), ""))
	}
	return err
}
