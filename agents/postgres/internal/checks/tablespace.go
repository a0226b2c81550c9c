package checks

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// CREATE TABLESPACE
//
// A standby that lacks the location of a new tablespace exits, and cannot start until it has one. So the module asks
// the primary's agent first: it sends the location to a Unix socket, and gets tablespaceAccepted or a refusal.

const tablespaceAccepted = "ok"

// serveTablespaceChecks answers the module until ctx ends.
func (w *Watcher) serveTablespaceChecks(ctx context.Context) {
	_ = disk.RemoveFile(w.local.ModuleSocket()) // if this fails, ListenUnix returns an error
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: w.local.ModuleSocket()})
	if err != nil {
		w.local.Log().Warn("cannot check new tablespaces, so they are refused", "error", err)
		return
	}
	l.SetUnlinkOnClose(false) // the file may belong to the next primary by then
	context.AfterFunc(ctx, func() { _ = l.Close() })
	_ = os.Chmod(w.local.ModuleSocket(), 0o600) // with the usual umask, only the owner can connect anyway
	for ctx.Err() == nil {
		conn, err := l.Accept()
		if err != nil {
			_ = tasks.Wait(ctx, tasks.Tick)
			continue
		}
		_ = conn.SetDeadline(time.Now().Add(server.InspectTimeout + session.QueryTimeout))
		location, err := io.ReadAll(io.LimitReader(conn, maxPathBytes))
		if err == nil {
			err = w.checkLocation(ctx, filepath.Clean(string(location)))
		}
		answer := tablespaceAccepted
		if err != nil {
			answer = err.Error()
		}
		_, _ = io.WriteString(conn, answer) // without an answer, the module refuses
		_ = conn.Close()
	}
}

// checkLocation returns an error unless every other copy could create a tablespace in a directory.
func (w *Watcher) checkLocation(ctx context.Context, location string) error {
	ctx, cancel := context.WithTimeout(ctx, server.InspectTimeout)
	defer cancel()
	p := w.local.Leadership()
	if p == nil {
		return errors.New("this server does not lead")
	}
	// A standby that sees this marker file shares the directory with the primary, and would overwrite its files.
	marker, err := os.CreateTemp(location, ".cairn-check")
	if err != nil {
		return fmt.Errorf("on the primary: %w", errors.Unwrap(err))
	}
	defer disk.RemoveFile(marker.Name())
	defer marker.Close()
	c := p.Members.Load()
	for _, m := range c.Members {
		if m.Replica == c.Replica {
			continue
		} else if m.Endpoint == "" {
			return errors.New("the address of a new copy is not known yet")
		}
		if err := w.checkLocationOn(ctx, m.Endpoint, location, marker.Name()); err != nil {
			return fmt.Errorf("on the standby at %s: %w", m.Endpoint, err)
		}
	}
	return nil
}

func (w *Watcher) checkLocationOn(ctx context.Context, endpoint, location, marker string) error {
	conn, err := w.local.Dialer().ConnectPeer(ctx, endpoint)
	if err != nil {
		return fmt.Errorf("cannot check the directory: %w", err)
	}
	defer conn.Close(ctx)
	var isDir, shared, used bool
	var command string
	err = conn.QueryRow(ctx, `
		select coalesce((pg_stat_file($1, true)).isdir, false), (pg_stat_file($2, true)).size is not null,
		       exists (select from pg_ls_dir($1 || '/' || `+server.SQLVersionDir+`, true, false)),
		       format('copy (select where false) to program %L', $3::text)`,
		location, marker, "test -O '"+strings.ReplaceAll(location, "'", `'\''`)+"'").
		Scan(&isDir, &shared, &used, &command)
	switch {
	case err != nil:
		return err
	case !isDir:
		return errors.New("the directory does not exist")
	case shared:
		return errors.New("it is the primary's directory, but each copy needs its own")
	case used:
		return errors.New("the directory has files of another tablespace")
	}
	// The server changes the mode of the directory, which only its owner may do. No SQL function returns a file's
	// owner, so run "test -O" through COPY TO PROGRAM.
	_, err = conn.Exec(ctx, command)
	if session.HasCode(err, session.ProgramFailed) {
		return errors.New("the directory does not belong to the user of the server")
	}
	return err
}
