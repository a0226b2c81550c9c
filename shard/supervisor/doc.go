// Package supervisor is a kit for agents: programs that let Cairn manage a database whose servers are separate
// processes. You write a driver, which speaks to one server, and the kit does the rest. docs/tutorials/agent.md writes
// a whole agent for Redis with this package alone.
//
// # Writing a driver
//
// Implement [Driver], which starts, promotes, detaches and observes one server of a database with a primary and
// replicas. [Server] tells the driver where that server runs, [Address] finds the servers of the other members, and an
// [Observation] is what the driver reports back. [OpenStorage] turns the driver into a shard.Storage:
//
//	func open(_ context.Context, cfg config, log *slog.Logger) (*supervisor.Storage, error) {
//		return supervisor.OpenStorage(cfg.Config, supervisor.Options{
//			Acks:       []shard.Acks{shard.AcksAsync},
//			Guarantees: shard.Guarantees{Fencing: shard.FencingModule, Volatile: true},
//			NewDriver:  newDriver,
//		}, log)
//	}
//
// A database that acknowledges a write only when a majority has it should also implement [Synchronous]. An
// [Interrupter] ends a command that runs for too long, and an [Inspector] tests whether a server could take over. A
// [Prober] saves CPU time on a machine with many idle copies.
//
// The storage guarantees the following, whatever the driver does:
//
//   - An epoch is synced before the copy answers, and calls with an earlier one change nothing.
//   - A server is promoted at most once in an epoch, and only with the data with which it was elected.
//   - A copy is reported as rolled back if its files were deleted or replaced, or if it is volatile and has crashed.
//   - The failure of a primary is reported before it is cleaned up, so a disk that hangs cannot delay a failover.
//   - A server that may have the only copy of some writes is neither killed nor deleted, unless it cannot fence itself,
//     or is a former primary that is stuck in a command for good.
//   - A primary that is silent, refuses writes or waits for its disk keeps its role. Cairn decides when to replace it.
//   - A follower whose server does not start, keeps crashing or hangs is restarted, and is down until a server works.
//     So that a slow server is not taken for a dead one, report [Observation.Progress] and [LoadingError].
//   - Status never waits for the server or its disk.
//   - Cairn knows the room on the disk of the data, and with [Options.InMemory] also in memory.
//
// # Making a program
//
// Describe the database in a [profile.Profile], embed [Config] in the type of your configuration file, and call [Main]:
//
//	func main() {
//		supervisor.Main(supervisor.Program[config, *supervisor.Storage]{Profile: database, Open: open})
//	}
//
// Main adds the commands that run and control the agent, the switch of the Unix user, health checks and metrics.
// [WithConfig] and [WithClient] help to add commands of your own. To take settings from Cairn's rollouts, embed the
// storage in a type that implements shard.Configurable. To restore backups, add the method Replace of shard.Replacer,
// which builds the new data in [Storage.StagingDir]. The storage sets the former data aside, and switches.
//
// # Fencing
//
// A former primary must stop serving even if its agent is stopped. Only code inside the server can ensure that. A
// module in C includes cairn_lease.h, and [CompileModule] builds it. A server in Go reads the lease with package
// shard/agent. Without either, the storage runs a watchdog, and Cairn warns about the weaker guarantee.
//
// # Larger agents
//
// A database may not fit Driver, for example because it elects its own leaders. Then implement [Agent] yourself, and
// pass it to Main. The packages below this one are the parts of which [Storage] is built, and any agent may import
// them. Cairn's agents for PostgreSQL, Valkey and etcd use nothing that yours cannot.
//
//   - [tasks] runs the calls for a copy one at a time, and one background task between them.
//   - [process] starts a server with back-off, and finds it again after a restart of the agent.
//   - [disk] writes files and a copy's state durably, and notices a disk that is full or hangs.
//   - [datadir] deletes data that is proven to be redundant, and keeps all other data for an operator.
//   - [routing] holds the virtual IP addresses, and runs the hook for each change of a role.
//   - [health] describes each server to operators and load balancers.
//
// The kit runs on Linux. It compiles for macOS, where servers cannot outlive their agent.
package supervisor
