package supervisor

import (
	"context"
	"errors"
	"log/slog"
	"os/exec"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// Driver speaks to one server process of a database with a primary and replicas. OpenStorage turns it into a
// shard.Storage: the kit stores the epochs, orders the calls, runs the process, and reports its faults to Cairn.
//
// The kit creates a driver for each process that it starts or finds, and closes it after that process has exited. It
// calls one method at a time, except that PositionOf, Interrupt, Inspect and Drain may run beside the others. A method
// must return soon after its context has ended. The kit repeats each method after an error, except Lead and Drain.
type Driver interface {
	// Command writes the server's files, and returns the command that runs it in the foreground. The server must accept
	// no writes, and must replicate from no other server, until Lead or Follow is called. orderly reports that the
	// previous server has exited with the status 0 after SIGTERM, or that there was none.
	Command(orderly bool) (*exec.Cmd, error)
	// Observe asks the server for its state. It must fail while the server starts, or loads its data. If it can
	// tell how far the server is, it returns a LoadingError, and so does Detach. It may also return a BusyError.
	Observe(context.Context) (Observation, error)
	// Detach ends writes and replication, so that the position of the server no longer changes. A former primary must
	// continue to send its log to the replicas that are connected.
	Detach(context.Context) error
	// Follow makes the server replicate from c.Leader at c.Epoch, or from c.Mode.Upstream, and returns the present
	// position of that server. It must fail unless that server leads at this epoch. at is the local position. If the
	// leader lacks some of the local records, Follow first saves them with Server.SetAside.
	//
	// The kit calls Follow twice a second for as long as the copy follows, so it must do nothing if all is in place.
	// If it returns the result of tasks.Refuse, Cairn hears of the failure, and may place the copy elsewhere.
	Follow(ctx context.Context, c shard.Copy, at shard.Position) (leader shard.Position, _ error)
	// Lead promotes the server, whose position is at. From now on, its records belong to c.Epoch, and only the
	// followers of that epoch may replicate from it. Clients can write as soon as Lead has returned, so it must first
	// wait until the server's settings are in force, above all those that make writes durable.
	//
	// Unless c.Mode.Async is set, Lead also writes a first record, and the server acknowledges a write only when a
	// majority of c.Members has it. The kit waits until a majority has that record.
	//
	// With shard.FencingWatchdog, the kit detaches a primary while its lease is late. If the lease returns, the kit
	// calls Lead again at the same epoch. The server is then the same process, and has followed no other.
	Lead(ctx context.Context, c shard.Copy, at shard.Position) error
	// PositionOf asks the server of another member for its position. The kit calls it on the leader, for a hand-over.
	PositionOf(context.Context, shard.Member) (shard.Position, error)
	// Close releases the driver's connections.
	Close()
}

// Synchronous is an optional interface of a Driver whose database acknowledges a write only when a majority has it.
// Without it, the server knows only the members that Lead has passed, so each change of the voters costs an election.
type Synchronous interface {
	// SetMembers makes the primary count the acknowledgements of c.Members (see shard.Copy.Committed), also for the
	// writes that are waiting. It returns when that is in force.
	SetMembers(ctx context.Context, c shard.Copy) error
}

// Interrupter is an optional interface of a Driver whose server can end a command that keeps it from answering.
type Interrupter interface {
	// Interrupt ends the running command if that loses no write. It fails if there is no such command. The kit calls it
	// shortly before Cairn would replace a busy primary, and sooner if an election waits for the server.
	//
	// After ErrUninterruptible, the kit kills the server once Cairn has started a later epoch.
	Interrupt(context.Context) error
}

// ErrUninterruptible reports that only the end of the server can end its command.
var ErrUninterruptible = errors.New("the command cannot be interrupted")

// Drainer is an optional interface of a Driver whose clients can be prepared for a switchover.
type Drainer interface {
	// Drain is called on a primary that still serves, just before a switchover, which may yet be cancelled. It must
	// return within about a second. An error does not prevent the switchover.
	Drain(context.Context) error
}

// Inspector is an optional interface of a Driver. It adds the tests of a database to Storage.Check.
type Inspector interface {
	// Inspect tests whether the server could serve the user's data as the primary: whether users can log in, for
	// example. It must be cheap, because the kit calls it every few seconds, and it must not wait for the leader. It
	// returns an error if it cannot tell. The kit restarts a follower once if a finding of shard.Unfit lasts,
	// unless that finding names a remedy.
	Inspect(context.Context) (shard.Conditions, error)
}

// Prober is an optional interface of a Driver. It makes the regular looks at an idle server cheaper. A server is idle
// if it is healthy, and neither Requests nor Traffic.Requests has changed between two observations.
type Prober interface {
	// Probe asks the server whether Position, Primary, Streaming and Acked are still as the latest Observe has returned
	// them. It must wait for the server's answer, and fail like Observe. The kit calls Observe at once unless the
	// result is true, and otherwise every two seconds.
	Probe(context.Context) (isUnchanged bool, _ error)
}

// Observation is the state of a server.
type Observation struct {
	// Position is the last record that the server holds. Unless the storage is volatile, that record is synced.
	Position shard.Position
	// Primary reports that the server is not a replica. Streaming reports that it receives the log of a primary.
	Primary, Streaming bool
	// Acked has the offset that each connected replica of a primary has acknowledged, by its address: the HOST:PORT
	// that Address returns for the replica's member. It omits a replica that is silent, or still receives all data.
	Acked map[string]uint64
	// Bytes is the size of the data.
	Bytes int64

	// The remaining fields are optional.

	// DiskBytes is the space that another copy would take on its disk, if that is more than Bytes.
	DiskBytes int64
	// MemoryBytes is the memory that the server may come to use, with room for a fork, if that is more than Bytes. It
	// counts only with Options.InMemory.
	MemoryBytes int64
	// Cloning reports that the server receives all data.
	Cloning bool
	// Progress is that of the clone, or else that of the work which will end Fault. Without it, Cairn may replace a
	// copy whose work takes longer than the policy replace_after.
	Progress Progress
	// PositionLost reports that the server has loaded a recent file that records no position. The kit then takes
	// the copy for rolled back. It uses the last position that it has stored, unless Position has a better estimate.
	PositionLost bool
	// Bookmark names the place in the server's files that belongs to Position, in any form. The kit stores both
	// together, so that the driver can make that estimate after a crash (see Server.LastPosition).
	Bookmark string
	// NeedsRestart reports that only a restart can put the server's settings in force. The kit restarts a follower when
	// it has caught up, unless shard.Config.DeferRestarts is set. It never restarts a leader.
	NeedsRestart bool
	// Fault is the reason why the server cannot accept writes, such as a full disk. A leader with a fault is
	// shard.Blocked. A copy whose promotion has failed is not elected while its fault lasts.
	Fault string
	// Conditions, Owns, Requests and Upstream are as in shard.Status and shard.Usage.
	Conditions shard.Conditions
	Owns       string
	Requests   uint64
	Upstream   shard.UpstreamStatus
	// Traffic has the server's counters, without the requests of the driver. Its Series may stay 0. The kit adds up
	// their increase while the server is a primary. Without them, Cairn cannot see harm to the clients.
	Traffic *shard.Traffic
	// Sending describes the replicas that receive all data from a primary. Set it if Options.Sender is set.
	Sending Sending
	// Fields are further numbers for /status and /metrics. The kit shows them only while the server answers.
	Fields []health.Field
}

// Progress is how far some work is, in any unit. Total is 0 if it is unknown.
type Progress struct{ Done, Total int64 }

// LoadingError reports that the server cannot answer yet, because it loads or recovers its data. Neither the kit nor
// Cairn gives up on such a server while Done grows.
type LoadingError struct{ Progress }

// Error implements error.
func (LoadingError) Error() string { return "the server loads its data" }

// BusyError reports that the server refuses requests, because it runs a long command.
type BusyError struct {
	// Finished changes whenever the server has finished a command, and is 0 if that is unknown. So a series of long
	// commands is not taken for an endless one.
	Finished int64
}

// Error implements error.
func (BusyError) Error() string { return "the server runs a long command" }

// Server tells a driver where its server runs.
type Server struct {
	Shard shard.ID
	// Host and Port are the address at which other machines reach the server.
	Host string
	Port int
	// Bind is the host on which the server must listen. It is Host, unless the shard has virtual IP addresses. Those
	// appear only while the server leads, so Bind is then the wildcard of their family: 0.0.0.0 or ::.
	Bind string
	// Dir exists, and is for files that the driver can write again, such as the server's configuration.
	Dir string
	// DataDir exists, and is for the data and for all that describes it. The kit deletes it, or sets it aside, as a
	// whole. After Command has returned, the kit adds files named .cairn-*, which the server must leave alone.
	DataDir string
	// LogFile receives the output of the server. Warnings refer to it.
	LogFile string
	Log     *slog.Logger
	// SetAside keeps records that the copy is about to discard. It calls save with an empty directory on the disk of
	// DataDir. When save has synced its files there, SetAside reports them to Cairn, with what as their description.
	// Only an operator deletes them.
	SetAside func(what string, save func(dir string) error) error
	// Report publishes the progress of long work for which Lead or Follow waits, until that call returns. kind and text
	// are as in shard.Condition. Without it, Cairn takes the wait for a stall.
	Report func(kind, text string, p Progress)
	// LastPosition returns the last position that the kit knows, and its Observation.Bookmark. The bookmark is empty if
	// the data directory has been replaced since.
	LastPosition func() (_ shard.Position, bookmark string)
}

// Options describes the storage that OpenStorage returns.
type Options struct {
	// Acks lists the ways in which the database can acknowledge a write (see shard.Description).
	Acks []shard.Acks
	// Guarantees must have a level of fencing. With shard.FencingWatchdog, the kit detaches a primary as soon as its
	// lease is late, and kills it if that fails. Clients get errors until the lease returns. At the higher levels, the
	// server reads the lease file.
	Guarantees shard.Guarantees
	// InMemory means that the servers keep their data in memory. Cairn then places a copy only where its memory fits.
	// The kit reports the disks in any case.
	InMemory bool
	// MemoryLimit is the memory, in bytes, that the operator allows the servers of this agent together. Unless it is 0,
	// they form a pool of their own, with at most the capacity of the machine. It counts only with InMemory.
	MemoryLimit int64
	// Capabilities may list shard.Upstream, and shard.Recovery if Follow sets records aside.
	Capabilities []shard.Capability
	// NewDriver returns the driver for a server. It must not talk to that server, which may not run yet.
	NewDriver func(Server) (Driver, error)
	// Programs is optional. It returns the paths of the server's program, one of which must be executable. Otherwise
	// the whole storage is unfit.
	Programs func() []string
	// Connection returns shard.Status.Connection for a leader. It must not block. By default, the kit expands
	// the Connection of the profile for this server.
	Connection func(shard.Copy) string
	// Sender is optional. With it, the kit paces the child that a primary forks to send all its data.
	Sender *Sender
	// Repository is shard.Archive.Repository, for an agent that adds the methods of shard.Archiver. It may be empty.
	Repository string
}
