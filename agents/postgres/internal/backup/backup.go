// Package backup runs the tool that keeps the backups and the WAL archive of a PostgreSQL cluster: pgBackRest, Barman,
// or any other tool through shell commands. The tool moves all data, and its repository is the only record of the
// backups.
package backup

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// Repository has the backups and the WAL of one database cluster. Its methods may be called concurrently. They have no
// time limit, and kill the tool when their context ends.
type Repository interface {
	Archive
	Reader
	// ArchiveCommand returns the archive_command of the server.
	ArchiveCommand() string
	// Create prepares a repository that is Missing for the server's database.
	Create(ctx context.Context) error
	// Upgrade makes the repository accept the server's database instead of the previous one, as after pg_upgrade.
	Upgrade(ctx context.Context) error
	// BackUp takes a backup of the server, which must be a primary unless Config.BacksUpStandbys. A
	// backup that succeeds may still be Damaged.
	BackUp(ctx context.Context, incremental bool) error
	// DamagedFiles returns the files in which the tool has found damage, relative to the data directory.
	DamagedFiles(ctx context.Context, name string) ([]string, error)
	// Expire deletes old backups and their WAL, unless BackUp does that. Call it only when Info lists a new backup that
	// is not Damaged.
	Expire(ctx context.Context) error
}

// Reader is the part of a Repository that a restore needs. None of its methods changes the repository.
type Reader interface {
	// String names the repository for operators, without secrets.
	String() string
	// RestoreCommand returns the restore_command of the server. The command stops the server if the repository cannot
	// be read, because PostgreSQL would take an ordinary failure for the end of the archive.
	RestoreCommand() string
	// Info reads the contents of the repository.
	Info(ctx context.Context) (Info, error)
	// Tablespaces returns the locations that the tablespaces of a backup had, by OID.
	Tablespaces(ctx context.Context, name string) (map[uint32]string, error)
	// Restore writes a backup to an empty or missing directory. tablespaces must have an empty directory for each of
	// the backup's Tablespaces. The result has a backup_label, but no signal file. runner runs the tool.
	Restore(ctx context.Context, name, dir string, tablespaces map[uint32]string, runner Runner) error
	// History returns the history file of a timeline of the database Info.SystemID, or ErrNotFound. Unlike Fetch, it
	// needs no data directory of that database.
	History(ctx context.Context, timeline uint32) (string, error)
	// Fetch is Archive.Fetch.
	Fetch(ctx context.Context, name, path string) error
}

// Archive stores WAL segments and timeline history files. All paths are absolute.
type Archive interface {
	// Push stores a file under its base name. If the archive already has that name, Push may replace the file or fail.
	Push(ctx context.Context, path string) error
	// Fetch copies a file from the archive to path. It returns ErrNotFound if the archive lacks the file. pgBackRest
	// reads global/pg_control in Server.DataDir to choose the database.
	Fetch(ctx context.Context, name, path string) error
}

// ErrNotFound reports that the archive was read, and lacks a file.
var ErrNotFound = errors.New("the archive lacks the file")

// Server is the PostgreSQL server for which the tool runs.
type Server struct {
	Group   string
	Shard   uint32
	DataDir string
	// SocketDir, Port and User lead to a superuser's session. Only BackUp needs them.
	SocketDir string
	Port      int
	User      string
}

// Info is the contents of a repository.
type Info struct {
	Missing        bool     // the repository needs Create
	SystemID       uint64   // of the database that the repository accepts; 0 if unknown
	NewestSegment  string   // the highest name among that database's archived segments; empty if unknown
	Backups        []Backup // oldest first; includes those from before an Upgrade
	IgnoredOptions []string // options in the configuration that the tool does not know
	UnsafeOptions  []string // options in the configuration that the agent turns off
}

// Backup is a complete backup. Its JSON form is the output of Commands.List.
type Backup struct {
	Name        string    `json:"name"`
	Incremental bool      `json:"incremental"`
	Started     time.Time `json:"started"`
	Finished    time.Time `json:"finished"` // may be rounded down to seconds
	Timeline    uint32    `json:"timeline"`
	StartLSN    LSN       `json:"start_lsn"`
	StopLSN     LSN       `json:"stop_lsn"`
	SystemID    uint64    `json:"system_id,string"` // 0 if unknown
	Bytes       int64     `json:"bytes"`            // of the restored data; 0 if unknown
	StoredBytes int64     `json:"stored_bytes"`     // in the repository, without earlier backups; 0 if unknown
	// Damaged is set if the tool has found damage in the backup, or in a file that it takes from an earlier one.
	Damaged bool `json:"damaged"`
}

// LSN is a position in the WAL.
type LSN uint64

// UnmarshalJSON accepts a number, or a string in PostgreSQL's notation. It ignores null.
func (l *LSN) UnmarshalJSON(text []byte) error {
	if string(text) == "null" {
		return nil
	}
	var high, low uint32
	if _, err := fmt.Sscanf(string(text), `"%X/%X"`, &high, &low); err == nil {
		*l = LSN(high)<<32 | LSN(low)
	} else if _, err := fmt.Sscanf(string(text), "%d\n", l); err != nil {
		return fmt.Errorf("%s is not an LSN", text)
	}
	return nil
}
