package backup

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cairndb/cairn/shard/supervisor/datadir"
)

// Commands are shell commands that run a tool such as WAL-G. Each gets CAIRN_GROUP and CAIRN_SHARD in its
// environment. The last three may be left out together, and the repository is then only an archive.
type Commands struct {
	// Archive is an archive_command, with the placeholders %p and %f.
	Archive string `yaml:"archive"`
	// Fetch is a restore_command. It exits with 1 or 74 if the archive lacks the file, and with another code after an
	// error.
	Fetch string `yaml:"fetch"`
	// Backup backs up the server that PGDATA, PGHOST, PGPORT and PGUSER name. CAIRN_BACKUP_TYPE is full or incr.
	Backup string `yaml:"backup"`
	// List prints each complete Backup as a JSON object.
	List string `yaml:"list"`
	// Restore writes the backup CAIRN_BACKUP to the empty directory PGDATA.
	Restore string `yaml:"restore"`

	Unknown map[string]any `yaml:",inline"` // rejected by Config.Validate
}

type commandTool struct {
	commands Commands
	server   Server
	runner   Runner // set during Restore
}

// PushOnly returns the archive that an archive_command writes to. Its Fetch returns errors.ErrUnsupported.
func PushOnly(archiveCommand string, s Server) Archive {
	return commandTool{commands: Commands{Archive: archiveCommand}, server: s}
}

func (c *Commands) validate() error {
	errs := []error{rejectKeys(c.Unknown)}
	if !strings.Contains(c.Archive, "%p") || !strings.Contains(c.Fetch, "%p") ||
		strings.ContainsAny(c.Archive+c.Fetch, "\r\n\x00") {
		errs = append(errs, errors.New("commands: archive and fetch must each be one line that contains %p"))
	}
	if (c.Backup == "") != (c.List == "") || (c.Backup == "") != (c.Restore == "") {
		errs = append(errs, errors.New("commands: set all of backup, list and restore, or none of them"))
	}
	return errors.Join(errs...)
}

func (t commandTool) String() string { return "the repository of the backup commands" }

func (t commandTool) ArchiveCommand() string { return escapePercent(t.exports()) + t.commands.Archive }

func (t commandTool) RestoreCommand() string {
	return stopOnError(escapePercent(t.exports())+t.commands.Fetch, fmt.Sprint(exitNotFound, "|", exitNotFoundWALG))
}

func (t commandTool) Push(ctx context.Context, path string) error {
	return t.transfer(ctx, "archive", t.commands.Archive, filepath.Base(path), path)
}

func (t commandTool) Fetch(ctx context.Context, name, path string) error {
	err := t.transfer(ctx, "fetch", t.commands.Fetch, name, path)
	if code := exitCode(err); code == exitNotFound || code == exitNotFoundWALG {
		return fmt.Errorf("%w %s", ErrNotFound, name)
	}
	return err
}

func (t commandTool) History(ctx context.Context, timeline uint32) (string, error) {
	dir, err := datadir.MakeScratch("", "postgres")
	if err != nil {
		return "", err
	}
	defer datadir.RemoveScratch(dir)
	name := fmt.Sprintf("%08X.history", timeline)
	if err := t.Fetch(ctx, name, filepath.Join(dir, name)); err != nil {
		return "", err
	}
	history, err := os.ReadFile(filepath.Join(dir, name))
	return string(history), err
}

func (t commandTool) Create(context.Context) error { return nil }

func (t commandTool) Upgrade(context.Context) error { return nil }

func (t commandTool) DamagedFiles(context.Context, string) ([]string, error) { return nil, nil }

func (t commandTool) Expire(context.Context) error { return nil }

func (t commandTool) Info(ctx context.Context) (info Info, err error) {
	if t.commands.List == "" {
		return info, nil
	}
	out, err := t.run(ctx, "list", t.commands.List, "/")
	if err != nil {
		return info, err
	}
	for objects := json.NewDecoder(bytes.NewReader(out)); ; {
		var b Backup
		if err := objects.Decode(&b); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return Info{}, fmt.Errorf("the list command must print a JSON object for each backup: %w", err)
		}
		if b.Name == "" || b.Started.IsZero() || b.Finished.IsZero() || b.Timeline == 0 || b.StartLSN == 0 ||
			b.StopLSN < b.StartLSN {
			return Info{}, fmt.Errorf(
				"the list command must print name, started, finished, timeline, start_lsn and stop_lsn for backup %q",
				b.Name)
		}
		info.Backups = append(info.Backups, b)
	}
	slices.SortStableFunc(info.Backups, func(a, b Backup) int { return a.Finished.Compare(b.Finished) })
	if n := len(info.Backups); n > 0 {
		info.SystemID = info.Backups[n-1].SystemID
	}
	return info, nil
}

func (t commandTool) BackUp(ctx context.Context, incremental bool) error {
	s := t.server
	_, err := t.run(ctx, "backup", t.commands.Backup, "/", "CAIRN_BACKUP_TYPE="+backupType(incremental),
		"PGDATA="+s.DataDir, "PGHOST="+s.SocketDir, fmt.Sprint("PGPORT=", s.Port), "PGUSER="+s.User)
	return err
}

// Tablespaces fails if the server has tablespaces. The command would restore them to their original locations, over
// the server's files.
func (t commandTool) Tablespaces(context.Context, string) (map[uint32]string, error) {
	if links, _ := os.ReadDir(filepath.Join(t.server.DataDir, "pg_tblspc")); len(links) > 0 { // there may be no data
		return nil, errors.New(
			"the restore command cannot move tablespaces: restore on another machine, and adopt that server")
	}
	return map[uint32]string{}, nil
}

func (t commandTool) Restore(ctx context.Context, name, dir string, _ map[uint32]string, r Runner) error {
	if _, err := t.Tablespaces(ctx, name); err != nil {
		return err
	}
	t.runner = r
	return t.restoreWith(ctx, t.commands.Restore, name, dir)
}

// restoreWith runs a command that restores a backup, checks the result, and makes it durable.
func (t commandTool) restoreWith(ctx context.Context, command, name, dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if _, err := t.run(ctx, "restore", command, "/", "CAIRN_BACKUP="+name, "PGDATA="+dir); err != nil {
		return err
	}
	if _, err := os.Stat(filepath.Join(dir, "backup_label")); err != nil {
		return fmt.Errorf("the restore command has written no backup: %w", err)
	}
	if wal, err := os.Readlink(filepath.Join(dir, "pg_wal")); err == nil {
		return fmt.Errorf("the restore command has made pg_wal a symbolic link to %s, which the server may be using: "+
			"make it create a directory", wal)
	}
	if err := removeSignalFiles(dir); err != nil {
		return err
	}
	return syncFileSystem(ctx, dir)
}

// syncFileSystem makes restored files durable. Tools such as tar leave them in the cache.
func syncFileSystem(ctx context.Context, dir string) error {
	_, err := run(ctx, "sync", "/", "sync", "-f", dir)
	return err
}

// transfer runs a command with placeholders. As in PostgreSQL, %p is a short relative path, so it needs no quoting, and
// the command for a file in pg_wal runs in the data directory.
func (t commandTool) transfer(ctx context.Context, key, command, name, path string) error {
	parent := filepath.Dir(path)
	relative := filepath.Join(filepath.Base(parent), filepath.Base(path))
	command = strings.NewReplacer("%%", "%", "%f", name, "%p", relative).Replace(command)
	_, err := t.run(ctx, key, command, filepath.Dir(parent))
	return err
}

func (t commandTool) run(ctx context.Context, key, command, dir string, variables ...string) ([]byte, error) {
	if command == "" {
		return nil, fmt.Errorf("%w: there is no %s command", errors.ErrUnsupported, key)
	}
	script := t.exports(variables...) + command
	return t.runner.run(ctx, new(bytes.Buffer), "the "+key+" command", dir, "/bin/sh", "-c", script)
}

// exports returns the start of a shell command that sets variables, and those that name the shard.
func (t commandTool) exports(variables ...string) string {
	shard := []string{"CAIRN_GROUP=" + t.server.Group, fmt.Sprint("CAIRN_SHARD=", t.server.Shard)}
	return "export " + ShellWords(append(shard, variables...)...) + "; "
}
