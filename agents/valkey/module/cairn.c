/*
 * A Valkey module that lets a primary serve only while it holds its lease.
 *
 *	loadmodule cairn-valkey.so LEASE_FILE SLOT
 *
 * The module fences no command by rewriting it, because that could cut a script or a transaction in half. Instead
 * it changes the state of the whole server, and only between two commands of clients:
 *
 *	serve   The lease holds. The filter reads it before each command.
 *	hold    The lease is late. All clients are paused, and continue if it returns.
 *	refuse  The lease is over. The server is a detached replica, which refuses clients by itself.
 *
 * Applications never get the errors of that refusal, because the module closes their connections first. Every client
 * takes a closed connection for a reason to look for the primary again, but many exit after UNBLOCKED or MASTERDOWN.
 *
 * A read needs only the check before it, because its request has arrived before that check, and one thread runs all
 * commands. A write that began under the lease may be acknowledged after it, and is then like any other write that no
 * replica has.
 *
 * In a group that speaks the cluster protocol, the module also redirects clients: see slots.c. It can then answer them
 * on a detached replica, so a switchover closes only those connections that would get an error.
 *
 * The module also keeps the last RESERVED_CLIENTS of maxclients for agents and replicas: see on_client_change.
 *
 * The server must have "replica-serve-stale-data no". Clients must be denied the commands in deniedCommands (conf.go).
 * All users but "cairn" and "cairn-*" belong to applications. Without arguments, the module never sees a lease.
 */
#include <limits.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

#include "acks.h"
#include "cairn_lease.h"
#include "clients.h"
#include "slots.h"
#include "valkey.h"

/* MODULE_VERSION tells the agent which commands the module has. A test builds an older version. */
#ifndef MODULE_VERSION
#define MODULE_VERSION 3
#endif

#define DEFINE(result, name, parameters) result (*name) parameters;
API(DEFINE)
Context *self;

/* GRACE_NS is how long a late lease is awaited even if the lease file asks for no patience. */
#define GRACE_NS (250 * 1000 * 1000ull)
/* FIRST_LEASE_NS is how much longer the first lease is awaited. It follows the agent's syncs, which can be slow. */
#define FIRST_LEASE_NS (5 * 1000 * 1000 * 1000ull)
/* HOLD_POLL_MS is how often the module looks for a late lease. */
#define HOLD_POLL_MS 2
/* YIELD_NS is how long a switchover may take from CAIRN.YIELD to the demotion, and from then to the new link. */
#define YIELD_NS (3 * 1000 * 1000 * 1000ull)
/* ENDLESS_MS is the length of each pause. It must not end unseen, because a paused command skips the filter. */
#define ENDLESS_MS "31536000000"
/* RESERVED_CLIENTS is reservedClients in limits.go. */
#define RESERVED_CLIENTS 16
/* LOGIN_NS is how long a reserved connection may take to log in. A replica needs one round trip for its PING first. */
#define LOGIN_NS (1000 * 1000 * 1000ull)

/* Pause is the state of the server's only pause. */
typedef enum { PAUSE_NONE, PAUSE_WRITE, PAUSE_ALL } Pause;

static cairn_lease lease;
static char lease_path[PATH_MAX];
static unsigned long long slot;

static bool is_primary;
static uint64_t epoch;        /* at which the server may serve; 0 unless CAIRN.LEAD has promoted it */
static uint64_t last_epoch;   /* of the latest CAIRN.LEAD */
static uint64_t leased_until; /* the latest deadline of this epoch, or when its first lease is due */
static char *history;         /* see CAIRN.SETHISTORY */

static Pause paused;        /* only settle and set_guard change it */
static long long paused_at; /* the last turn in which clients were paused */
static bool has_slots;      /* see CAIRN.SLOTS */
static uint64_t yield_end;  /* until when a missing lease means a switchover; see CAIRN.YIELD */
static uint64_t link_due;   /* when a former primary that has kept its clients must follow its successor, or 0 */

static bool holding;      /* all clients are paused, because the lease is late */
static bool awaiting;     /* a replica delays its redirections; see slots_awaits_primary */
static bool guarding;     /* writes are paused, even under the lease; see CAIRN.GUARD */
static long long turns;   /* of the event loop, which does not turn during a script */
static uint64_t agent;    /* the client that has last run CAIRN.DO */
static uint64_t promoter; /* the client that has run CAIRN.LEAD in this turn of the event loop */
static uint64_t caller;   /* on a replica, the client of the latest command, and so of a running script */

/* newcomers are the reserved connections that have not shown yet that they belong to an agent or a replica. */
static struct { uint64_t client, deadline; } newcomers[RESERVED_CLIENTS];
static int newcomer_count;

/* has_lease reports whether the server may serve now, and updates leased_until. */
static inline bool has_lease(void)
{
	uint64_t deadline = cairn_lease_deadline(&lease, slot, epoch);

	if (deadline == 0)
		return false;
	leased_until = deadline;
	return cairn_lease_now() < deadline;
}

static bool is_overdue(void)
{
	return cairn_lease_now() > leased_until + GRACE_NS + cairn_lease_patience(&lease);
}

static void pause_clients(void)
{
	RUN("CLIENT", "ccc", "PAUSE", ENDLESS_MS, "ALL");
}

/* update_pause makes the server's pause match holding, guarding and awaiting. */
static void update_pause(void)
{
	Pause wanted = holding ? PAUSE_ALL : guarding || awaiting ? PAUSE_WRITE : PAUSE_NONE;

	if (paused != PAUSE_NONE)
		paused_at = turns;
	if (wanted == paused)
		return;
	if (paused != PAUSE_NONE)
		watch_held_clients();
	paused = wanted;
	if (wanted == PAUSE_ALL) {
		pause_clients();
		return;
	}
	RUN("CLIENT", "c", "UNPAUSE"); /* a further pause would only add to the present one */
	if (wanted == PAUSE_WRITE)
		RUN("CLIENT", "ccc", "PAUSE", ENDLESS_MS, "WRITE");
}

/* keep_turning makes the event loop turn while clients wait for settle, so that on_event_loop runs. */
static void keep_turning(Context *ctx, void *unused)
{
	if (holding || awaiting)
		CreateTimer(ctx, HOLD_POLL_MS, keep_turning, NULL);
}

static bool is_link_down(void)
{
	return !is_primary && (GetContextFlags(NULL) & FLAG_LINK_DOWN);
}

/* must_hold reports whether a primary lacks its lease. It demotes a primary whose lease is over. */
static bool must_hold(void)
{
	if (!is_primary || has_lease())
		return false;
	if (cairn_lease_open(&lease, lease_path) && has_lease()) /* the agent may have replaced a deleted file */
		return false;
	if (epoch != 0 && !is_overdue())
		return true;
	Log(self, "warning", "becoming a detached replica, because this server has no lease");
	yield_end = 0;
	RUN("REPLICAOF", "cc", "127.0.0.1", "0");
	if (is_primary) /* the demotion has failed, so the clients stay paused until it succeeds */
		disconnect_applications(NULL);
	return is_primary;
}

/* expire_switchover closes the connections that a former primary has kept, unless it has followed in time. */
static void expire_switchover(void)
{
	if (!is_link_down()) {
		link_due = 0;
	} else if (cairn_lease_now() > link_due) { /* its subscribers and the caches of its clients would go stale */
		link_due = 0;
		disconnect_applications(NULL);
	}
}

/* settle makes the server serve, hold or refuse, as the lease demands. */
static void settle(void)
{
	bool was_waiting = holding || awaiting;

	holding = must_hold();
	awaiting = has_slots && slots_awaits_primary(is_link_down());
	if (link_due != 0)
		expire_switchover();
	update_pause();
	if (!was_waiting)
		keep_turning(self, NULL);
}

static void set_guard(bool wanted)
{
	guarding = wanted;
	update_pause();
}

static inline bool is_named(Command *command, const char *name)
{
	return has_word(command, 0, name);
}

/* is_publishing exempts the greetings that a Sentinel sends to each replica until Cairn has taken over. */
static bool is_publishing(Command *command)
{
	return (is_named(command, "publish") || is_named(command, "spublish")) &&
	       !has_word(command, 1, "__sentinel__:hello");
}

/*
 * filter_on_replica disconnects an application that must look for another server. Valkey accepts PUBLISH on a replica,
 * although the message reaches no other server, and SUBSCRIBE without a link, although no message arrives.
 */
static void filter_on_replica(Command *command)
{
	int flags = GetContextFlags(NULL);
	uint64_t client = CommandFilterGetClientId(command);

	if (!(flags & FLAG_SCRIPT))
		caller = client;
	else if (GetClientInfoById(NULL, client) != OK) /* it is the script, and no connection */
		client = caller;
	if (is_publishing(command) || ((flags & FLAG_LINK_DOWN) && !is_monitoring(command)))
		disconnect_application(client);
}

/* fence makes the server hold or refuse a command unless it has the lease. */
static inline void fence(Command *command)
{
	if (!holding && (is_primary ? has_lease() : !awaiting)) /* the event loop does not turn while a replica loads */
		return;
	/* A demotion would keep the rest of a script from the replicas. Other clients are refused with BUSY meanwhile. */
	if (GetContextFlags(NULL) & FLAG_SCRIPT)
		return;
	uint64_t client = CommandFilterGetClientId(command);
	if (GetClientInfoById(NULL, client) != OK) /* it is no connection, but another module in the middle of its work */
		return;
	if (!holding && client == promoter && is_named(command, "psync")) /* see promote in driver.go */
		return;
	settle();
	/* do_command pauses the clients again before any of them can run. No check of the server rejects that command. */
	if (holding && client == agent && is_named(command, "cairn.do"))
		RUN("CLIENT", "c", "UNPAUSE");
}

/* find_newcomer returns an index of newcomers, or -1. */
static int find_newcomer(uint64_t client)
{
	for (int i = 0; i < newcomer_count; i++)
		if (newcomers[i].client == client)
			return i;
	return -1;
}

static void forget_newcomer(int i)
{
	if (i >= 0)
		newcomers[i] = newcomers[--newcomer_count];
}

/* is_reserve_in_use does not count the replicas, so they always take their connections from the reserve. */
static bool is_reserve_in_use(void)
{
	Info *info = GetServerInfo(NULL, "clients");
	long long connected = ServerInfoGetFieldSigned(info, "connected_clients", NULL);
	long long limit = ServerInfoGetFieldSigned(info, "maxclients", NULL);

	FreeServerInfo(NULL, info);
	return limit > RESERVED_CLIENTS && connected > limit - RESERVED_CLIENTS;
}

/*
 * on_client_change notes each connection that takes a place of the reserve. Valkey reserves none, so applications could
 * keep a replica or an agent from returning. Only its login shows to whom a connection belongs.
 */
static void on_client_change(Context *ctx, Event event, uint64_t subevent, void *data)
{
	uint64_t client = ((Client *) data)->id;

	if (subevent != CONNECTED) {
		forget_newcomer(find_newcomer(client));
		slots_on_disconnect(client);
		acks_on_disconnect(client);
	} else if (newcomer_count < RESERVED_CLIENTS && is_reserve_in_use()) { /* Valkey refuses any further ones */
		newcomers[newcomer_count].client = client;
		newcomers[newcomer_count].deadline = cairn_lease_now() + LOGIN_NS;
		newcomer_count++;
	}
}

/*
 * refuse_newcomer turns each command of a newcomer into CAIRN.FULL, except for the logins of agents and replicas. It
 * reports whether it has done so.
 */
static bool refuse_newcomer(Command *command)
{
	uint64_t client = CommandFilterGetClientId(command);

	if (find_newcomer(client) < 0 || !is_application(client) || is_named(command, "ping"))
		return false;
	if (is_named(command, "auth") && CommandFilterArgsCount(command) == 3 &&
	    is_user_of_agents(CommandFilterArgGet(command, 1)))
		return false;
	rename_command(command, "cairn.full");
	return true;
}

/* expire_newcomers closes the reserved connections that have not logged in as an agent or a replica in time. */
static void expire_newcomers(void)
{
	for (int i = newcomer_count - 1; i >= 0; i--) {
		uint64_t client = newcomers[i].client;

		if (cairn_lease_now() < newcomers[i].deadline)
			continue;
		forget_newcomer(i);
		if (is_application(client))
			DeauthenticateAndCloseClient(self, client);
	}
}

/* on_event_loop runs before the replies of a turn are sent. It drops them if a slow command has outlasted the lease. */
static void on_event_loop(Context *ctx, Event event, uint64_t subevent, void *data)
{
	if (subevent != BEFORE_SLEEP)
		return;
	turns++;
	promoter = 0;
	expire_newcomers();
	slots_on_turn();
	settle();
}

/* on_role_change runs before the server sends the error UNBLOCKED, which it has queued for each blocked client. */
static void on_role_change(Context *ctx, Event event, uint64_t subevent, void *data)
{
	bool was_primary = is_primary;

	is_primary = subevent == NOW_PRIMARY;
	epoch = 0;
	if (was_primary && !is_primary) {
		bool is_switchover = cairn_lease_now() < yield_end;

		disconnect_applications(is_switchover ? survives_switchover : NULL);
		link_due = is_switchover ? cairn_lease_now() + YIELD_NS : 0;
		set_guard(false);
	}
	yield_end = 0;
}

/* CAIRN.DO COMMAND [ARGUMENT...] runs a command for the agent, even during a hold. The command must not write. */
static int do_command(Context *ctx, String **argv, int argc)
{
	if (holding)
		pause_clients();
	if (argc < 2)
		return WrongArity(ctx);
	agent = GetClientId(ctx);
	const char *name = StringPtrLen(argv[1], NULL);
	/* Call skips this check of the server, which crashes if REPLICAOF runs while it loads a full copy. */
	if ((GetContextFlags(NULL) & FLAG_LOADING) && strcasecmp(name, "info") != 0)
		return ReplyWithError(ctx, "LOADING the server loads its data");
	return forward(ctx, Call(ctx, name, "Ev", argv + 2, (size_t) argc - 2));
}

/* CAIRN.LEAD EPOCH promotes the server, at most once in an epoch. Clients are held until that epoch's lease arrives. */
static int lead_command(Context *ctx, String **argv, int argc)
{
	unsigned long long wanted;

	if (argc != 2 || StringToULongLong(argv[1], &wanted) != OK)
		return WrongArity(ctx);
	if (wanted != 0 && wanted == epoch)
		return ReplyWithSimpleString(ctx, "OK");
	if (wanted <= last_epoch || is_primary)
		return ReplyWithError(ctx, "ERR the epoch has ended, or the server is a primary");
	RUN("REPLICAOF", "cc", "NO", "ONE");
	if (!is_primary)
		return ReplyWithError(ctx, "ERR the server cannot become a primary now");
	epoch = wanted;
	last_epoch = wanted;
	leased_until = cairn_lease_now() + FIRST_LEASE_NS;
	promoter = GetClientId(ctx);
	return ReplyWithSimpleString(ctx, "OK");
}

/* CAIRN.GUARD ON|OFF makes a primary delay all writes, or releases them. Reads and replicas are served meanwhile. */
static int guard_command(Context *ctx, String **argv, int argc)
{
	if (argc != 2)
		return WrongArity(ctx);
	if (is_application(GetClientId(ctx))) /* deniedCommands cannot name a command that an older module lacks */
		return ReplyWithError(ctx, "NOPERM only the agent may run this command");
	settle(); /* the delayed writes do not pass the filter again */
	set_guard(is_primary && strcasecmp(StringPtrLen(argv[1], NULL), "on") == 0);
	return ReplyWithSimpleString(ctx, "OK");
}

/* CAIRN.SLOTS SHARD SHARDS ADDRESS ID MAP_FILE makes the server speak the cluster protocol until it exits. */
static int slots_command(Context *ctx, String **argv, int argc)
{
	if (argc != 6)
		return WrongArity(ctx);
	if (is_application(GetClientId(ctx))) /* see guard_command */
		return ReplyWithError(ctx, "NOPERM only the agent may run this command");
	const char *error = slots_enable(ctx, argv + 1);
	if (error != NULL)
		return ReplyWithError(ctx, error);
	has_slots = true;
	return ReplyWithSimpleString(ctx, "OK");
}

/*
 * CAIRN.YIELD announces a switchover to a server with slots. If its lease then ends, it redirects the commands that it
 * holds, and keeps its connections. The switchover may still be cancelled.
 */
static int yield_command(Context *ctx, String **argv, int argc)
{
	if (is_application(GetClientId(ctx))) /* see guard_command */
		return ReplyWithError(ctx, "NOPERM only the agent may run this command");
	if (has_slots && is_primary)
		yield_end = cairn_lease_now() + YIELD_NS;
	return ReplyWithSimpleString(ctx, "OK");
}

/* CAIRN.SETHISTORY TEXT stores a text in memory, for the agents of the followers. */
static int set_history_command(Context *ctx, String **argv, int argc)
{
	if (argc != 2)
		return WrongArity(ctx);
	free(history);
	history = strdup(StringPtrLen(argv[1], NULL));
	return ReplyWithSimpleString(ctx, "OK");
}

/* CAIRN.HISTORY returns that text. */
static int history_command(Context *ctx, String **argv, int argc)
{
	return ReplyWithCString(ctx, history == NULL ? "" : history);
}

/* CAIRN.TURNS returns a number that changes between two scripts. The server answers it even during a slow script. */
static int turns_command(Context *ctx, String **argv, int argc)
{
	return ReplyWithLongLong(ctx, turns);
}

/* CAIRN.FULL ends a connection with Valkey's own error, which clients know. */
static int full_command(Context *ctx, String **argv, int argc)
{
	uint64_t client = GetClientId(ctx);

	/* No ACL rule applies to this command, and the rest of a transaction would run as the default user. */
	if (find_newcomer(client) < 0)
		return ReplyWithError(ctx, "NOPERM only the module may use this command");
	ReplyWithError(ctx, "ERR max number of clients reached");
	DeauthenticateAndCloseClient(ctx, client);
	return OK;
}

/* CAIRN.KILL SCRIPT|FUNCTION runs the subcommand KILL, which a replica refuses to clients while its link is down. */
static int kill_command(Context *ctx, String **argv, int argc)
{
	if (argc != 2)
		return WrongArity(ctx);
	bool is_script = strcasecmp(StringPtrLen(argv[1], NULL), "script") == 0;
	return forward(ctx, Call(ctx, is_script ? "SCRIPT" : "FUNCTION", "Ec", "KILL"));
}

/*
 * redirect_config_get turns CONFIG GET into CAIRN.CONFIG GET. Monitoring tools and frameworks need that command, but
 * primaryauth would let them log in as a replica, and no ACL rule can hide one parameter. The server checks the user's
 * rules after the filters. Those rules always deny CONFIG, so a command that this filter misses is refused.
 */
static void redirect_config_get(Command *command)
{
	if (CommandFilterArgsCount(command) > 2 && is_named(command, "config") && has_word(command, 1, "get"))
		rename_command(command, "cairn.config");
}

/* is_password reports whether a parameter has a password. The server repeats a name as the client has spelled it. */
static bool is_password(Reply *parameter)
{
	static const char *const prefixes[] = {"primaryauth", "masterauth"};
	size_t length;
	const char *name = CallReplyStringPtr(parameter, &length);

	for (size_t i = 0; i < sizeof prefixes / sizeof *prefixes; i++)
		if (length >= strlen(prefixes[i]) && strncasecmp(name, prefixes[i], strlen(prefixes[i])) == 0)
			return true;
	return false;
}

/* CAIRN.CONFIG GET PATTERN... answers like CONFIG GET, but with empty passwords. */
static int config_command(Context *ctx, String **argv, int argc)
{
	if (argc < 3)
		return WrongArity(ctx);
	Reply *pairs = Call(ctx, "CONFIG", "Ecv", "GET", argv + 2, (size_t) argc - 2);
	if (pairs == NULL || CallReplyType(pairs) != REPLY_ARRAY) {
		run(pairs);
		return ReplyWithError(ctx, "ERR the server has refused CONFIG GET");
	}
	size_t count = CallReplyLength(pairs) / 2;
	ReplyWithMap(ctx, (long) count);
	for (size_t i = 0; i < count; i++) {
		Reply *name = CallReplyArrayElement(pairs, 2 * i);

		ReplyWithCallReply(ctx, name);
		if (is_password(name))
			ReplyWithCString(ctx, "");
		else
			ReplyWithCallReply(ctx, CallReplyArrayElement(pairs, 2 * i + 1));
	}
	FreeCallReply(pairs);
	return OK;
}

/* present_role returns the role in which slots.c must judge a command. */
static inline Role present_role(void)
{
	if (!is_primary)
		return ROLE_REPLICA;
	return holding && cairn_lease_now() < yield_end ? ROLE_YIELDING : ROLE_PRIMARY;
}

/* filter runs before the server decides whether to postpone or refuse a command. */
static void filter(Command *command)
{
	size_t length;
	const char *name = StringPtrLen(CommandFilterArgGet(command, 0), &length);

	fence(command);
	if (newcomer_count > 0 && refuse_newcomer(command))
		return;
	/* A command that was paused runs without passing the filter again, at the latest in the turn after the pause. */
	bool has_postponed = paused != PAUSE_NONE || turns <= paused_at + 1;
	if (has_slots && slots_filter(command, name, length, present_role(), has_postponed))
		return;
	if ((name[0] | ' ') == 'c')
		redirect_config_get(command);
	else if (length == strlen("replconf") && is_named(command, "replconf"))
		acks_filter(command);
	if (!is_primary)
		filter_on_replica(command);
}

__attribute__((visibility("default"))) int ValkeyModule_OnLoad(Context *ctx, String **argv, int argc)
{
	int (*resolve)(const char *, void *) = *(void **) ctx; /* the first field of the context */
	/* The arguments of CAIRN.DO include passwords, and every user may read the slow log. */
	const char *flags = "admin deny-script allow-stale allow-loading no-slowlog no-monitor";
	const char *busy_flags = "admin deny-script allow-stale allow-busy";
	const char *login_flags = "no-auth deny-script allow-stale allow-loading allow-busy no-slowlog no-monitor";

#define RESOLVE(result, name, parameters) \
	if (resolve("ValkeyModule_" #name, &name) != OK) \
		return FAILED;
	API(RESOLVE)

	SetModuleAttribs(ctx, "cairn", MODULE_VERSION, API_VERSION);
	if (argc != 0)
		snprintf(lease_path, sizeof(lease_path), "%s", StringPtrLen(argv[0], NULL));
	if (argc != 0 && (argc != 2 || StringToULongLong(argv[1], &slot) != OK || !cairn_lease_open(&lease, lease_path))) {
		Log(ctx, "warning", "want the path of a lease file that exists, and the number of a slot");
		return FAILED;
	}
	self = GetDetachedThreadSafeContext(ctx);
	is_primary = GetContextFlags(NULL) & FLAG_PRIMARY;
	if (CreateCommand(ctx, "cairn.do", do_command, flags, 0, 0, 0) != OK ||
	    CreateCommand(ctx, "cairn.lead", lead_command, flags, 0, 0, 0) != OK ||
	    CreateCommand(ctx, "cairn.guard", guard_command, flags, 0, 0, 0) != OK ||
	    CreateCommand(ctx, "cairn.sethistory", set_history_command, flags, 0, 0, 0) != OK ||
	    CreateCommand(ctx, "cairn.history", history_command, flags, 0, 0, 0) != OK ||
	    CreateCommand(ctx, "cairn.turns", turns_command, busy_flags, 0, 0, 0) != OK ||
	    CreateCommand(ctx, "cairn.kill", kill_command, busy_flags, 0, 0, 0) != OK ||
	    CreateCommand(ctx, "cairn.config", config_command, flags, 0, 0, 0) != OK ||
	    CreateCommand(ctx, "cairn.full", full_command, login_flags, 0, 0, 0) != OK ||
	    CreateCommand(ctx, "cairn.slots", slots_command, flags, 0, 0, 0) != OK ||
	    CreateCommand(ctx, "cairn.yield", yield_command, flags, 0, 0, 0) != OK ||
	    !slots_create_commands(ctx) || !acks_create_commands(ctx, flags) ||
	    SubscribeToServerEvent(ctx, (Event) {EVENT_CLIENT, 1}, on_client_change) != OK ||
	    SubscribeToServerEvent(ctx, (Event) {EVENT_ROLE_CHANGED, 1}, on_role_change) != OK ||
	    SubscribeToServerEvent(ctx, (Event) {EVENT_LOOP, 1}, on_event_loop) != OK ||
	    RegisterCommandFilter(ctx, filter, FILTER_NOT_OWN_COMMANDS) == NULL)
		return FAILED;
	return OK;
}
