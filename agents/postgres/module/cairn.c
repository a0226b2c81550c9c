/*
 * cairn: lets a PostgreSQL primary serve clients only while it holds its lease.
 *
 * The agent keeps the lease in a mapped file (docs/how-to/agents.md). This module checks it at login, around each statement and before each commit, so
 * a primary that was paused or cut off stops even if its agent cannot act.
 * The same holds for background workers. Subscriptions and logical slots tell other systems only of commits that the standbys have.
 * It also keeps a commit invisible until the standbys have it, and refuses a tablespace that would stop a standby.
 * Finally, it counts the transactions of clients, which pg_stat_database mixes with those of the agents.
 */
#include "postgres.h"

#include <fcntl.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "access/parallel.h"
#include "access/transam.h"
#include "access/xact.h"
#include "access/xlog.h"
#include "catalog/objectaccess.h"
#include "catalog/pg_tablespace_d.h"
#include "executor/executor.h"
#include "fmgr.h"
#include "libpq/auth.h"
#include "libpq/libpq.h"
#include "miscadmin.h"
#include "port/atomics.h"
#include "port/pg_bswap.h"
#include "postmaster/bgworker.h"
#include "postmaster/interrupt.h"
#include "replication/logicalworker.h"
#include "replication/origin.h"
#include "replication/slot.h"
#include "replication/syncrep.h"
#include "replication/walsender.h"
#include "replication/walsender_private.h"
#include "storage/fd.h"
#include "storage/ipc.h"
#include "storage/pmsignal.h"
#include "tcop/tcopprot.h"
#include "tcop/utility.h"
#include "utils/guc.h"
#include "utils/inval.h"
#include "utils/pidfile.h"
#include "utils/snapmgr.h"
#include "utils/syscache.h"
#include "utils/timestamp.h"

#include "cairn_lease.h"

PG_MODULE_MAGIC;

void _PG_init(void);

/* A lease that is renewed late on a busy machine should delay clients, not fail them. cairn_lease_patience adds to this. */
#define LEASE_WAIT_MS 250

/* Logical decoding polls for the standbys' answer: first at the latency of a LAN, and rarely if they are gone. */
#define MIN_QUORUM_POLL_US 100
#define MAX_QUORUM_POLL_US 20000

/* Longer than the agent takes to check a tablespace on all standbys. */
#define AGENT_WAIT_SECONDS 20

/* ALTER SYSTEM and the agent lock this file while they rewrite the parameters (agents/postgres/internal/conf/lock.go). */
#define PARAMETERS_LOCK_FILE "pg_replslot/postgresql.auto.conf.lock"
#define PARAMETERS_LOCK_POLL_US 5000

/* This file tells the agent that DROP TABLESPACE may have removed a stamp (agents/postgres/internal/local/volumes.go). */
#define DROP_MARKER_FORMAT "pg_replslot/cairn-stamp-%u.drop"

/* The sessions spread their counts over this many cache lines, so that they rarely contend for one. */
#define TRAFFIC_STRIPES 64

typedef struct
{
	pg_atomic_uint64 transactions, errors, micros;
} pg_attribute_aligned(PG_CACHE_LINE_SIZE) TrafficStripe;

static char *lease_file; /* empty: the server is not managed */
static int shard;
static bool unverified;
static char *managed;
static char *epoch; /* only read by agents */
static bool guards_workers; /* only read by agents, which warn of subscriptions if the module is missing */
static char *traffic_text; /* unused, because show_traffic computes the value */

static TrafficStripe *traffic; /* shared by all processes, which inherit it from the postmaster */
static struct
{
	TimestampTz counted_until; /* 0: no statement has run */
	uint64 micros;
	bool rolls_back; /* because the client has asked for that */
} transaction;

static cairn_lease lease;
static bool is_client;  /* this process serves a session other than an agent's or a standby's */
static bool committing; /* cancellation and termination are postponed */
static bool poll_is_replicated; /* the standbys have all WAL that the present poll of a logical slot will read */

static ClientAuthentication_hook_type next_login;
static ExecutorRun_hook_type next_run;
static ProcessUtility_hook_type next_utility;
static object_access_hook_type next_object_access;
static const PQcommMethods *next_methods;
static PQcommMethods sender_methods;

/* A parallel worker needs no check, because its leader has one. */
static bool
is_primary_worker(void)
{
	return MyBgworkerEntry != NULL && !IsParallelWorker() && !RecoveryInProgress();
}

/* is_subscriber reports whether this worker applies changes of another server. Extensions do so under an origin. */
static bool
is_subscriber(void)
{
	return is_primary_worker() && (IsLogicalWorker() || replorigin_session_origin != InvalidRepOriginId);
}

static bool
needs_lease_check(void)
{
	return lease_file[0] != '\0' && (is_client || is_primary_worker());
}

static bool
commits_need_standbys(void)
{
	return GetConfigOption("synchronous_standby_names", false, false)[0] != '\0';
}

/* A server is promoted at most once per start, and only then does its copy get a right to serve. So any epoch in the file is its own. */
static bool
has_lease(void)
{
	if (cairn_lease_holds(&lease, shard, CAIRN_ANY_EPOCH))
		return true;
	return cairn_lease_open(&lease, lease_file) && cairn_lease_holds(&lease, shard, CAIRN_ANY_EPOCH);
}

/* A worker with its own handler for SIGTERM would not notice a shutdown while it waits, and would delay a hand-over. */
static bool
server_is_stopping(void)
{
	char text[4 * MAXPGPATH] = "";
	int fd = open("postmaster.pid", O_RDONLY | O_CLOEXEC);
	bool stopping;

	if (fd < 0)
		return false;
	stopping = read(fd, text, sizeof(text) - 1) > 0 && strstr(text, "\n" PM_STATUS_STOPPING "\n") != NULL;
	close(fd);
	return stopping;
}

/* keep_waiting sleeps briefly, unless the lease is not expected any more. It adds the time to *ms. */
static bool
keep_waiting(uint64_t *ms)
{
	int pause = *ms < LEASE_WAIT_MS ? 1 : 20; /* hundreds of sessions may wait on a machine that is short of CPU */
	uint64_t patience = RecoveryInProgress() ? 0 : cairn_lease_patience(&lease) / 1000000;

	if (*ms >= LEASE_WAIT_MS + patience || (!is_client && server_is_stopping()))
		return false;
	pg_usleep(pause * 1000L);
	*ms += pause;
	return true;
}

/* await_lease reports whether the server has its lease, or gets it back in time. It raises no error. */
static bool
await_lease(void)
{
	for (uint64_t ms = 0; !has_lease();)
		if (!keep_waiting(&ms))
			return false;
	return true;
}

#if PG_VERSION_NUM < 170000
#define TransamVariables ShmemVariableCache
#endif

/*
 * The death of the postmaster ends all waits for standbys, which makes their commits visible. The signal that reports
 * the death comes a moment later, so only a system call gives a safe answer. But that call is needed only if some
 * transaction has ended since the previous one. The counter changes under the lock under which a commit becomes visible.
 */
static bool
postmaster_is_alive(void)
{
	static uint64 checked; /* the counter starts at 1 */
	uint64 ended;

	pg_read_barrier();
	ended = *(volatile uint64 *) &TransamVariables->xactCompletionCount;
	if (ended == checked)
		return PostmasterIsAlive();
	if (!PostmasterIsAliveInternal())
		return false;
	checked = ended;
	return true;
}

/*
 * check raises an error unless the server may serve this session now. A worker exits instead, and is started again.
 * After an error, a subscription with disable_on_error would stay off.
 */
static void
check(void)
{
	if (!needs_lease_check())
		return;
	for (uint64_t ms = 0; RecoveryInProgress() ? unverified : !has_lease();)
	{
		if (!keep_waiting(&ms))
			ereport(is_client ? ERROR : FATAL, errcode(ERRCODE_CANNOT_CONNECT_NOW),
					RecoveryInProgress() ? errmsg("this server was the primary, and does not follow the new one yet") : errmsg("this server is not the leader: it has no lease"),
					errhint("Connect to the current leader. \"cairn shard show\" names it."));
		CHECK_FOR_INTERRUPTS();
	}
	if (!postmaster_is_alive())
		ereport(FATAL, errcode(ERRCODE_ADMIN_SHUTDOWN), errmsg("terminating connection due to unexpected postmaster exit"));
}

/* Both signals would end the wait for the standbys, and make the commit visible although it may be lost. */
static void
postpone_signals(bool on)
{
	sigset_t set;

	sigemptyset(&set);
	sigaddset(&set, SIGINT);
	sigaddset(&set, SIGTERM);
	sigprocmask(on ? SIG_BLOCK : SIG_UNBLOCK, &set, NULL);
	committing = on;
	if (on)
		CHECK_FOR_INTERRUPTS(); /* one that has already arrived */
}

/*
 * A subscriber confirms its commits to the publisher, which never sends them again. So each commit must wait for the
 * standbys, whatever the subscription says. A subscriber also confirms its position when it connects, which is safe
 * only with the lease. Its first transaction, in which it reads the subscription, comes before that.
 */
static void
before_commit(bool writes)
{
	if (!needs_lease_check() || !(is_client || writes || is_subscriber()))
		return;
	if (!committing) /* COMMIT PREPARED has taken effect already, and must not be refused */
		check();
	if (is_subscriber() && synchronous_commit < SYNCHRONOUS_COMMIT_REMOTE_FLUSH && commits_need_standbys())
		SetConfigOption("synchronous_commit", "on", PGC_BACKEND, PGC_S_OVERRIDE);
	if (writes)
		postpone_signals(true);
}

static bool
counts_traffic(void)
{
	return is_client && !am_walsender && IsNormalProcessingMode();
}

/* count_time adds the time of the present statement to its transaction. The pauses between statements do not count. */
static void
count_time(void)
{
	TimestampTz from, now;

	if (!counts_traffic())
		return;
	from = transaction.counted_until == 0 ? GetCurrentTransactionStartTimestamp() : Max(transaction.counted_until, GetCurrentStatementStartTimestamp());
	now = GetCurrentTimestamp();
	transaction.micros += Max(now - from, 0); /* the wall clock may have been set back */
	transaction.counted_until = now;
}

/* count_transaction ignores the transactions without a statement that an idle session runs, for example to update its caches. */
static void
count_transaction(bool aborted)
{
	TrafficStripe *stripe = &traffic[MyProcPid % TRAFFIC_STRIPES];

	if (counts_traffic() && (aborted || transaction.counted_until != 0))
	{
		if (!proc_exit_inprogress) /* otherwise the session may have been idle */
			count_time();
		pg_atomic_fetch_add_u64(&stripe->micros, transaction.micros);
		pg_atomic_fetch_add_u64(&stripe->transactions, 1);
		if (aborted && !transaction.rolls_back)
			pg_atomic_fetch_add_u64(&stripe->errors, 1);
	}
	memset(&transaction, 0, sizeof(transaction));
}

/* show_traffic returns the number of the clients' transactions, that of the failed ones, and their microseconds. */
static const char *
show_traffic(void)
{
	static char text[64];
	uint64 transactions = 0, errors = 0, micros = 0;

	for (int i = 0; i < TRAFFIC_STRIPES; i++)
	{
		errors += pg_atomic_read_u64(&traffic[i].errors);
		transactions += pg_atomic_read_u64(&traffic[i].transactions);
		micros += pg_atomic_read_u64(&traffic[i].micros);
	}
	snprintf(text, sizeof(text), UINT64_FORMAT " " UINT64_FORMAT " " UINT64_FORMAT, transactions, errors, micros);
	return text;
}

static void
init_traffic(void)
{
	traffic = mmap(NULL, TRAFFIC_STRIPES * sizeof(TrafficStripe), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	if (traffic == MAP_FAILED)
		ereport(ERROR, errmsg("could not map the counters of cairn: %m"));
	for (int i = 0; i < TRAFFIC_STRIPES; i++)
	{
		pg_atomic_init_u64(&traffic[i].transactions, 0);
		pg_atomic_init_u64(&traffic[i].errors, 0);
		pg_atomic_init_u64(&traffic[i].micros, 0);
	}
	DefineCustomStringVariable("cairn.traffic", "Transactions of clients, failed ones, and their microseconds.", NULL, &traffic_text, "", PGC_INTERNAL, GUC_NO_SHOW_ALL, NULL, NULL, show_traffic);
}

static void
on_transaction(XactEvent event, void *arg)
{
	switch (event)
	{
		case XACT_EVENT_PRE_COMMIT:
		case XACT_EVENT_PRE_PREPARE:
			before_commit(event == XACT_EVENT_PRE_PREPARE || TransactionIdIsValid(GetTopTransactionIdIfAny()));
			break;
		case XACT_EVENT_COMMIT:
		case XACT_EVENT_PREPARE:
			/* The death of the postmaster ends the wait for the standbys. A worker would go on, and confirm the commit. */
			if (committing && !is_client && !PostmasterIsAliveInternal())
				_exit(1);
			/* Without synchronous standbys, a commit counts only if the lease outlasted it. It cannot fail any more, so the client gets no answer. */
			if (committing && !commits_need_standbys() && !await_lease())
			{
				whereToSendOutput = DestNone;
				ProcDiePending = InterruptPending = true;
			}
			/* FALLTHROUGH */
		case XACT_EVENT_ABORT:
			if (committing)
				postpone_signals(false);
			count_transaction(event == XACT_EVENT_ABORT);
			break;
		default:
			break;
	}
}

/* await_quorum returns when enough standbys have flushed the WAL up to lsn. It fails if the lease ends before that. */
static void
await_quorum(XLogRecPtr lsn)
{
	static XLogRecPtr replicated;

	if (lsn <= replicated)
		return;
	lsn = Min(lsn, GetFlushRecPtr(NULL)); /* a consumer may have asked to start beyond the end */
	for (long us = MIN_QUORUM_POLL_US; needs_lease_check() && commits_need_standbys(); us = Min(2 * us, MAX_QUORUM_POLL_US))
	{
		LWLockAcquire(SyncRepLock, LW_SHARED);
		replicated = WalSndCtl->lsn[SYNC_REP_WAIT_FLUSH];
		LWLockRelease(SyncRepLock);
		if (lsn <= replicated)
			return;
		if (us == MAX_QUORUM_POLL_US) /* a primary that shuts down in order has no lease, but its standbys answer */
			check();
		pg_usleep(us);
		CHECK_FOR_INTERRUPTS();
		if (ConfigReloadPending)
		{
			ConfigReloadPending = false;
			ProcessConfigFile(PGC_SIGHUP);
			if (am_walsender)
				SyncRepInitConfig();
		}
	}
}

/*
 * A logical consumer cannot follow a change of timeline. It would keep a commit that a failover discards, and skip as
 * much of the new primary's WAL. Both its data ('w') and its keepalives ('k') start with the position that it adopts.
 */
static void
on_stream_message(char type, const char *message, size_t length)
{
	uint64 lsn;

	if (type == 'd' && length > sizeof(lsn) && (message[0] == 'w' || message[0] == 'k') &&
		MyReplicationSlot != NULL && SlotIsLogical(MyReplicationSlot) && !RecoveryInProgress())
	{
		memcpy(&lsn, message + 1, sizeof(lsn));
		await_quorum(pg_ntoh64(lsn));
	}
	next_methods->putmessage_noblock(type, message, length);
}

/*
 * A consumer can also poll its slot, with functions such as pg_logical_slot_get_changes. They have no hook, but they
 * decode each transaction in a subtransaction with a historic snapshot, and advance the slot only at their end. A call
 * reads the records that start in the WAL that was flushed before it. So one wait covers the whole call, unless the
 * flushed WAL ends at the end of a page, and thus possibly within a record.
 */
static void
on_subtransaction(SubXactEvent event, SubTransactionId id, SubTransactionId parent, void *arg)
{
	bool exits = ExitOnAnyError;
	XLogRecPtr flushed;

	if (event != SUBXACT_EVENT_START_SUB || !HistoricSnapshotActive() || poll_is_replicated || RecoveryInProgress())
		return;
	flushed = GetFlushRecPtr(NULL);
	ExitOnAnyError = true; /* the caller could not roll back a subtransaction that has not finished starting */
	await_quorum(flushed);
	ExitOnAnyError = exits;
	poll_is_replicated = flushed % XLOG_BLCKSZ != 0;
}

/* Each poll ends with a reset of all caches, which have entries of the past. Any other reset only costs another wait. */
static void
on_cache_reset(Datum arg, int cache, uint32 hash)
{
	poll_is_replicated = false;
}

/* The error precedes the confirmation of the login. Otherwise libpq would not try its next host. */
static void
on_login(Port *port, int status)
{
	bool local_agent = port->raddr.addr.ss_family == AF_UNIX && port->application_name != NULL && strcmp(port->application_name, "cairn-postgres") == 0;

	if (next_login)
		next_login(port, status);
	is_client = !local_agent && strcmp(port->user_name, "cairn") != 0 && (!am_walsender || am_db_walsender);
	if (am_db_walsender)
	{
		next_methods = PqCommMethods;
		sender_methods = *next_methods;
		sender_methods.putmessage_noblock = on_stream_message;
		PqCommMethods = &sender_methods;
	}
	if (status == STATUS_OK)
		check();
}

#if PG_VERSION_NUM >= 180000
#define RUN_PARAMETERS QueryDesc *query, ScanDirection direction, uint64 count
#define RUN_ARGUMENTS query, direction, count
#else
#define RUN_PARAMETERS QueryDesc *query, ScanDirection direction, uint64 count, bool once
#define RUN_ARGUMENTS query, direction, count, once
#endif

static void
on_run(RUN_PARAMETERS)
{
	check();
	(next_run ? next_run : standard_ExecutorRun)(RUN_ARGUMENTS);
	count_time();
	check();
}

static void
check_alter_system(VariableSetStmt *set)
{
	if (set->kind == VAR_RESET_ALL || strcasestr(psprintf(",%s,", managed), psprintf(",%s,", set->name)) != NULL)
		ereport(ERROR, errcode(ERRCODE_CANT_CHANGE_RUNTIME_PARAM),
				set->kind == VAR_RESET_ALL ? errmsg("some parameters are managed by Cairn") : errmsg("parameter \"%s\" is managed by Cairn", set->name),
				errhint("Change the agent's configuration file, and run \"cairn-postgres reload\"."));
}

/* lock_parameters returns a transient file that holds the lock. It polls, so that the statement can be cancelled. */
static int
lock_parameters(void)
{
	struct flock lock = {.l_type = F_WRLCK};
	int fd = OpenTransientFile(PARAMETERS_LOCK_FILE, O_RDWR | O_CREAT);

	while (fd < 0 || fcntl(fd, F_SETLK, &lock) < 0)
	{
		if (fd < 0 || (errno != EAGAIN && errno != EACCES))
			ereport(ERROR, errcode_for_file_access(), errmsg("could not lock file \"%s\": %m", PARAMETERS_LOCK_FILE));
		pg_usleep(PARAMETERS_LOCK_POLL_US);
		CHECK_FOR_INTERRUPTS();
	}
	return fd;
}

/* ask_agent sends a request to a Unix socket, and reads the answer to its end. It sets errno if it returns false. */
static bool
ask_agent(const char *path, const char *request, char *answer, size_t size)
{
	struct sockaddr_un address = {.sun_family = AF_UNIX};
	struct timeval timeout = {.tv_sec = AGENT_WAIT_SECONDS};
	int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
	size_t length = 0;
	ssize_t n = -1;
	int cause;

	if (fd < 0)
		return false;
	strlcpy(address.sun_path, path, sizeof(address.sun_path));
	if (setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof(timeout)) == 0 &&
		connect(fd, (struct sockaddr *) &address, sizeof(address)) == 0 &&
		send(fd, request, strlen(request), MSG_NOSIGNAL) >= 0 && shutdown(fd, SHUT_WR) == 0)
	{
		while ((n = read(fd, answer + length, size - 1 - length)) > 0 ||
			   (n < 0 && errno == EINTR && !QueryCancelPending && !ProcDiePending))
			length += Max(n, 0);
	}
	cause = errno;
	close(fd);
	errno = cause;
	answer[length] = '\0';
	return n == 0;
}

/* A standby exits if it lacks the location of a new tablespace. So the agent first looks for it on all of them. */
static void
check_tablespace(const char *location)
{
	const char *path = GetConfigOption("cairn_agent.tablespace_check", true, false);
	char answer[1024];

	/* The server refuses the last three cases itself, or keeps the tablespace in the data directory. */
	if (path == NULL || path[0] == '\0' || !superuser() || RecoveryInProgress() || !is_absolute_path(location))
		return;
	if (!ask_agent(path, location, answer, sizeof(answer)))
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("cannot ask cairn-postgres whether the standbys have the directory \"%s\": %m", location));
	if (strcmp(answer, "ok") != 0)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("cannot use \"%s\" for a tablespace: %s", location, answer),
				errhint("Create the directory on the machine of every copy, for the user of the server. "
						"All copies must be up."));
}

/*
 * DROP TABLESPACE removes empty directories, such as the agent's stamp, until it finds one that has files, and then fails.
 * Without the marker, the agent would take the tablespace for an old image after a crash, and would not start the server.
 * The server calls this hook after it has checked the privileges, and before it removes anything.
 */
static void
on_object_access(ObjectAccessType access, Oid catalog, Oid object, int column, void *arg)
{
	char *marker;
	int fd;

	if (next_object_access)
		next_object_access(access, catalog, object, column, arg);
	if (access != OAT_DROP || catalog != TableSpaceRelationId)
		return;
	marker = psprintf(DROP_MARKER_FORMAT, object);
	fd = OpenTransientFile(marker, O_WRONLY | O_CREAT);
	if (fd < 0)
		ereport(ERROR, errcode_for_file_access(), errmsg("could not create file \"%s\": %m", marker));
	CloseTransientFile(fd);
	fsync_fname(marker, false);
	fsync_fname("pg_replslot", true);
}

static void
on_utility(PlannedStmt *plan, const char *text, bool read_only, ProcessUtilityContext context, ParamListInfo params, QueryEnvironment *env,
		   DestReceiver *dest, QueryCompletion *completion)
{
	Node *statement = plan->utilityStmt;
	bool commits = IsA(statement, TransactionStmt) && castNode(TransactionStmt, statement)->kind == TRANS_STMT_COMMIT;
	/* A rollback can free the statement, so it must not be read after it has run. */
	bool rolls_back = IsA(statement, TransactionStmt) && castNode(TransactionStmt, statement)->kind == TRANS_STMT_ROLLBACK;
	int lock = -1;

	if (!IsA(statement, TransactionStmt))
		check();
	else if (needs_lease_check() && castNode(TransactionStmt, statement)->kind == TRANS_STMT_COMMIT_PREPARED)
	{
		check();
		postpone_signals(true);
	}
	if (needs_lease_check() && IsA(statement, AlterSystemStmt))
		check_alter_system(castNode(AlterSystemStmt, statement)->setstmt);
	if (IsA(statement, CreateTableSpaceStmt))
		check_tablespace(castNode(CreateTableSpaceStmt, statement)->location);
	if (lease_file[0] != '\0' && IsA(statement, AlterSystemStmt))
		lock = lock_parameters(); /* after an error, the abort closes the file */
	(next_utility ? next_utility : standard_ProcessUtility)(plan, text, read_only, context, params, env, dest, completion);
	if (lock >= 0)
		CloseTransientFile(lock);
	if (IsTransactionState()) /* otherwise the transaction has failed, and has been counted */
	{
		count_time();
		transaction.rolls_back = rolls_back;
	}
	/* The commit itself follows. postgres_fdw commits on the foreign server before on_transaction is called. */
	if (commits && IsTransactionState())
		check();
}

void
_PG_init(void)
{
	if (!process_shared_preload_libraries_in_progress)
		ereport(ERROR, errmsg("cairn must be loaded by shared_preload_libraries"));
	DefineCustomStringVariable("cairn.lease_file", "File in which the agent keeps the lease.", NULL, &lease_file, "", PGC_SIGHUP, 0, NULL, NULL, NULL);
	DefineCustomIntVariable("cairn.shard", "Number of this server's shard.", NULL, &shard, 0, 0, PG_UINT16_MAX, PGC_SIGHUP, 0, NULL, NULL, NULL);
	DefineCustomStringVariable("cairn.epoch", "Epoch at which this server leads.", NULL, &epoch, "", PGC_SIGHUP, 0, NULL, NULL, NULL);
	DefineCustomBoolVariable("cairn.unverified", "This standby may have commits that were never acknowledged.", NULL, &unverified, false, PGC_SIGHUP, 0, NULL, NULL, NULL);
	DefineCustomStringVariable("cairn.managed", "Parameters that the agent manages.", NULL, &managed, "", PGC_SIGHUP, 0, NULL, NULL, NULL);
	DefineCustomBoolVariable("cairn.guards_workers", "The module also fences background workers.", NULL, &guards_workers, true, PGC_INTERNAL, 0, NULL, NULL, NULL);
	init_traffic();
	MarkGUCPrefixReserved("cairn");

	next_login = ClientAuthentication_hook;
	ClientAuthentication_hook = on_login;
	next_run = ExecutorRun_hook;
	ExecutorRun_hook = on_run;
	next_utility = ProcessUtility_hook;
	ProcessUtility_hook = on_utility;
	next_object_access = object_access_hook;
	object_access_hook = on_object_access;
	RegisterXactCallback(on_transaction, NULL);
	RegisterSubXactCallback(on_subtransaction, NULL);
	CacheRegisterSyscacheCallback(AMOID, on_cache_reset, (Datum) 0); /* any cache that rarely changes will do */
}
