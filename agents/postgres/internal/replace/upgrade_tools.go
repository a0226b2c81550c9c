package replace

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// This file runs the programs of the new version, for the check of an upgrade and for the upgrade itself.

var (
	// transientFile matches the entries of a data directory that are neither data nor configuration.
	transientFile = regexp.MustCompile(
		`^(postmaster\.|backup_|tablespace_map|pgsql_tmp|\.)|\.signal$|^(promote|current_logfiles|log|pg_log)$`)
	// upgradeFailure matches the explanation that follows the last successful step in the output of pg_upgrade.
	upgradeFailure = regexp.MustCompile(`(?s)^(?:.* ok\s*\n)?(.*?)(?:Failure, exiting.*)?$`)
	// upgradeReport matches the path of a file to which that explanation refers.
	upgradeReport = regexp.MustCompile(`pg_upgrade_output\.d/\S+\.(?:txt|log)`)
	// reportedError matches the cause of the failure in such a file.
	reportedError = regexp.MustCompile(`(?:ERROR|FATAL|error): .*`)
)

// initdb creates the empty database cluster that pg_upgrade fills. That program sets the locale and the encoding.
func (u *upgrade) initdb(ctx context.Context, target server.Server) error {
	u.step.report("creating an empty database", 0, 0)
	control, err := u.local.Server().ControlData(ctx)
	if err != nil {
		return err
	}
	segmentBytes, _ := strconv.Atoi(control["Bytes per WAL segment"]) // initdb refuses 0
	args := []string{"-D", target.Data, "--no-sync", "--auth=reject", fmt.Sprint("--wal-segsize=", segmentBytes>>20)}
	if control["Data page checksum version"] != "0" {
		args = append(args, "--data-checksums")
	} else if u.to.Major >= 18 {
		args = append(args, "--no-data-checksums")
	}
	if _, err := (server.Server{Bin: u.to.Bin}).Run(ctx, "initdb", args...); err != nil {
		return err
	}
	return u.copyConfiguration(target)
}

// copyConfiguration gives target the copy's configuration files and certificates, and the settings of a fenced standby.
func (u *upgrade) copyConfiguration(target server.Server) error {
	err := fs.WalkDir(os.DirFS(u.local.Server().Data), ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil || name == "." {
			return err
		}
		skip := name == e.Name() && (isData(e) || transientFile.MatchString(name))
		switch from, to := u.local.Server().Path(name), target.Path(name); {
		case skip && e.IsDir():
			return fs.SkipDir
		case skip:
		case e.IsDir():
			return os.MkdirAll(to, 0o700)
		case e.Type().IsRegular():
			return errors.Join(disk.RemoveFile(to), copyContent(from, to))
		case e.Type() == fs.ModeSymlink:
			destination, err := os.Readlink(from)
			return errors.Join(err, disk.RemoveFile(to), os.Symlink(destination, to))
		}
		return nil
	})
	if err != nil {
		return err
	}
	old, err := conf.AutoConfOf(u.local.Server()).Read()
	if err != nil {
		return err
	}
	p := u.local.Parameters(local.Role{}, u.local.State())
	if u.to.Module != "" {
		libraries := u.local.Settings().Load().Parameters["shared_preload_libraries"]
		p["shared_preload_libraries"] = u.to.WithModule(libraries)
	}
	others, _ := conf.StripParameters(old, p)
	if _, err := disk.WriteFile(target.Path(conf.AutoFile), others+conf.FormatParameters(p)); err != nil {
		return err
	}
	_, err = disk.WriteFile(target.Path(server.PredecessorFile),
		u.local.Server().Predecessors()+fmt.Sprintln(u.local.Server().SystemID()))
	return err
}

// isolated returns the options for a server that must have no effect on the shard, its archive or its log files. An
// adopted server's configuration file may name the data directory.
func (u *upgrade) isolated(s server.Server, more ...string) []string {
	return slices.Concat(u.local.ConfigOption(), []string{
		"--data_directory=" + s.Data, "--external_pid_file=" + s.Path("postmaster.external"), "--archive_mode=off",
		"--restore_command=", "--synchronous_standby_names=", "--logging_collector=off", "--log_destination=stderr",
		"--max_logical_replication_workers=0", // a subscription would confirm rows that no standby receives
	}, more)
}

// startTrial starts the staged data as a standby without a primary. The module keeps clients out.
func (u *upgrade) startTrial(ctx context.Context, staged server.Server) error {
	control, err := staged.ControlData(ctx)
	if err := errors.Join(err, staged.MarkStandby()); err != nil {
		return err
	}
	limits, err := u.local.StandbyOptions(ctx, control)
	if err != nil {
		return err
	}
	return u.startNewVersion(ctx, staged, append(u.isolated(staged, "--cairn.unverified=on"), limits...))
}

// startNewVersion returns when the server accepts connections.
func (u *upgrade) startNewVersion(ctx context.Context, s server.Server, options []string) error {
	u.step.report(fmt.Sprint("starting PostgreSQL ", u.to.Major), 0, 0)
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	// A start would report only that the files have errors.
	_, err := s.Run(ctx, "postgres", append([]string{"-C", "port", "-D", s.Data}, options...)...)
	if m := conf.RejectedParameter.FindStringSubmatch(server.StderrOf(err)); m != nil {
		return fmt.Errorf("PostgreSQL %d rejects a setting: %s: remove it from postgresql.conf, or with ALTER SYSTEM",
			u.to.Major, m[1])
	}
	if err = s.Start(ctx, options); err == nil {
		err = tasks.Poll(ctx, func() (bool, error) {
			if !s.Running() {
				return false, s.ExitError(server.StartFailure)
			}
			return s.ReadPIDFile().Status == "ready", nil
		})
	}
	if err != nil {
		return fmt.Errorf("PostgreSQL %d does not start with the present settings: %w", u.to.Major, err)
	}
	return nil
}

// pgUpgrade runs pg_upgrade from the present data to target. Its servers listen only on a socket in a private
// directory. They outlive a cancelled call.
func (u *upgrade) pgUpgrade(ctx context.Context, target server.Server, args ...string) error {
	dir := u.workDir()
	if err := errors.Join(datadir.RemoveScratch(dir), os.Mkdir(dir, 0o700)); err != nil {
		return err
	}
	defer datadir.RemoveScratch(dir) // it has a script that would delete the data directory
	const withoutLease = "--cairn.lease_file="
	oldOptions := u.isolated(u.local.Server(), withoutLease, "--wal_keep_size=1TB")   // the way back may need a rewind
	newOptions := u.isolated(target, withoutLease, "--"+conf.TablespaceParameter+"=") // no standby replays its WAL
	if u.local.Server().Running() {
		newOptions = append(newOptions, littleMemory...)
	} else { // otherwise pg_upgrade has to use the socket of the running server
		args = append(args, "--socketdir", dir)
	}
	out, err := server.Server{Bin: u.to.Bin}.RunIn(ctx, dir, "pg_upgrade", append(args, "--link",
		"--old-bindir", u.local.Server().Programs().Bin, "--old-datadir", u.local.Server().Data,
		fmt.Sprint("--old-port=", u.local.Port()),
		"--new-bindir", u.to.Bin, "--new-datadir", target.Data,
		"--old-options", quoteForUpgrade(oldOptions), "--new-options", quoteForUpgrade(newOptions))...)
	if err != nil && ctx.Err() == nil {
		return u.explainFailure(target, out+err.Error())
	}
	return err
}

// workDir returns the working directory of pg_upgrade, and of the programs that it runs.
func (u *upgrade) workDir() string {
	return filepath.Join(u.local.Dir(), "upgrade"+datadir.ScratchSuffix)
}

// quoteForUpgrade quotes the options of a server for two shells: that of pg_ctl, and before it that of pg_upgrade,
// which puts them between double quotes.
func quoteForUpgrade(options []string) string {
	var words []string
	for _, option := range options {
		words = append(words, "'"+strings.ReplaceAll(option, `'`, `'\''`)+"'")
	}
	return strings.NewReplacer(`\`, `\\`, `"`, `\"`, `$`, `\$`, "`", "\\`").Replace(strings.Join(words, " "))
}

// explainFailure saves the output of pg_upgrade and the reports that it names, which are deleted with target.
func (u *upgrade) explainFailure(target server.Server, output string) error {
	path := filepath.Join(u.local.Dir(), "pg_upgrade.log")
	reason := upgradeFailure.FindStringSubmatch(output)[1]
	for _, name := range upgradeReport.FindAllString(reason, -1) {
		report, _ := os.ReadFile(target.Path(name)) // the reason is useful even without it
		output += fmt.Sprintf("\n== %s\n%s", name, report)
		reason = strings.ReplaceAll(reason, target.Path(name), path) + string(reportedError.Find(report))
	}
	_, err := disk.WriteFile(path, output)
	return errors.Join(fmt.Errorf("pg_upgrade has failed: %s", strings.Join(strings.Fields(reason), " ")), err)
}
