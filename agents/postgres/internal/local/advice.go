package local

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// This file has the advice that several warnings share. Operators paste its commands into a shell of root.

// SQLCommand returns the command that runs a statement on the copy's server. database may be empty.
func (in *Instance) SQLCommand(database, statement string) string {
	command := "cairn-postgres psql"
	if in.id != 0 {
		command += fmt.Sprint(" --shard ", in.id)
	}
	if database != "" {
		command += " -d " + backup.ShellWords(database)
	}
	if strings.ContainsAny(statement, "\"$`\\!") {
		return command + " -c " + backup.ShellWords(statement)
	}
	return command + ` -c "` + statement + `"` // which is easier to read if the statement has literals
}

// DescribeWriteError returns the file, the cause and the remedy of a failed write. It names the directory instead of
// a temporary file, whose name would change a warning with each attempt. Any other error keeps its text.
func (in *Instance) DescribeWriteError(err error) string {
	var path string
	if e, ok := errors.AsType[*fs.PathError](err); ok {
		path, err = e.Path, e.Err
	} else if e, ok := errors.AsType[*os.LinkError](err); ok {
		path, err = e.New, e.Err
	} else {
		return err.Error()
	}
	if !disk.Exists(path) {
		path = filepath.Dir(path)
	}
	remedy := "check its disk and its mount, and read dmesg"
	switch {
	case errors.Is(err, syscall.EACCES):
		remedy = fmt.Sprintf("run chown %s %s && chmod u+rwX %[2]s", in.machine.Account.Superuser,
			backup.ShellWords(path))
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		remedy = "make room on its disk"
	}
	return fmt.Sprintf("%s: %v: %s", path, err, remedy)
}
