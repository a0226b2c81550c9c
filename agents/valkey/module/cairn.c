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
#include <sys/socket.h>

#include "cairn_lease.h"

/* The part of Valkey's module API that this file uses. The server resolves the functions by name. */

typedef struct Context Context;
typedef struct String String;
typedef struct Reply Reply;
typedef struct Command Command;
typedef struct Info Info;
typedef struct { uint64_t id, version; } Event;
typedef struct { uint64_t version, flags, id; } Client; /* further fields follow */
typedef int (*Handler)(Context *, String **, int);
typedef void (*Listener)(Context *, Event, uint64_t, void *);

enum { OK = 0, FAILED = 1 };
enum { API_VERSION = 1, MODULE_VERSION = 2 };
enum { FLAG_SCRIPT = 1 << 0, FLAG_PRIMARY = 1 << 2, FLAG_LOADING = 1 << 13, FLAG_LINK_DOWN = 1 << 14 };
enum { REPLY_ARRAY = 3 };
enum { FILTER_NOT_OWN_COMMANDS = 1 << 0 };
enum { EVENT_ROLE_CHANGED = 0, NOW_PRIMARY = 0 };
enum { EVENT_CLIENT = 4, CONNECTED = 0 };
enum { EVENT_LOOP = 15, BEFORE_SLEEP = 0 };

#define API(X) \
	X(void, SetModuleAttribs, (Context *, const char *, int, int)) \
	X(int, CreateCommand, (Context *, const char *, Handler, const char *, int, int, int)) \
	X(int, SubscribeToServerEvent, (Context *, Event, Listener)) \
	X(void *, RegisterCommandFilter, (Context *, void (*)(Command *), int)) \
	X(uint64_t, CreateTimer, (Context *, long long, void (*)(Context *, void *), void *)) \
	X(Context *, GetDetachedThreadSafeContext, (Context *)) \
	X(int, GetContextFlags, (Context *)) \
	X(unsigned long long, GetClientId, (Context *)) \
	X(int, GetClientInfoById, (void *, uint64_t)) \
	X(String *, GetClientUserNameById, (Context *, uint64_t)) \
	X(int, DeauthenticateAndCloseClient, (Context *, uint64_t)) \
	X(Info *, GetServerInfo, (Context *, const char *)) \
	X(long long, ServerInfoGetFieldSigned, (Info *, const char *, int *)) \
	X(void, FreeServerInfo, (Context *, Info *)) \
	X(unsigned long long, CommandFilterGetClientId, (Command *)) \
	X(String *, CommandFilterArgGet, (Command *, int)) \
	X(const char *, StringPtrLen, (const String *, size_t *)) \
	X(void, FreeString, (Context *, String *)) \
	X(int, StringToULongLong, (const String *, unsigned long long *)) \
	X(Reply *, Call, (Context *, const char *, const char *, ...)) \
	X(const char *, CallReplyStringPtr, (Reply *, size_t *)) \
	X(void, FreeCallReply, (Reply *)) \
	X(int, ReplyWithCallReply, (Context *, Reply *)) \
	X(int, ReplyWithSimpleString, (Context *, const char *)) \
	X(int, ReplyWithCString, (Context *, const char *)) \
	X(int, ReplyWithLongLong, (Context *, long long)) \
	X(int, ReplyWithError, (Context *, const char *)) \
	X(int, ReplyWithMap, (Context *, long)) \
	X(int, CommandFilterArgsCount, (Command *)) \
	X(int, CommandFilterArgReplace, (Command *, int, String *)) \
	X(String *, CreateString, (Context *, const char *, size_t)) \
	X(int, CallReplyType, (Reply *)) \
	X(size_t, CallReplyLength, (Reply *)) \
	X(Reply *, CallReplyArrayElement, (Reply *, size_t)) \
	X(int, WrongArity, (Context *)) \
	X(void, Log, (Context *, const char *, const char *, ...))

#define DECLARE(result, name, parameters) static result (*name) parameters;
API(DECLARE)

/* GRACE_NS is how long a late lease is awaited even if the lease file asks for no patience. */
#define GRACE_NS (250 * 1000 * 1000ull)
/* FIRST_LEASE_NS is how much longer the first lease is awaited. It follows the agent's syncs, which can be slow. */
#define FIRST_LEASE_NS (5 * 1000 * 1000 * 1000ull)
/* HOLD_POLL_MS is how often the module looks for a late lease. */
#define HOLD_POLL_MS 2
/* ENDLESS_MS is the length of each pause. It must not end unseen, because a paused command skips the filter. */
#define ENDLESS_MS "31536000000"
/* RESERVED_CLIENTS is reservedClients in limits.go. */
#define RESERVED_CLIENTS 16
/* LOGIN_NS is how long a reserved connection may take to log in. A replica needs one round trip for its PING first. */
#define LOGIN_NS (1000 * 1000 * 1000ull)

/* monitoring_commands are those with which an application may log in to any server, and inspect it. */
static const char *const monitoring_commands[] = {
	"acl", "auth", "cairn.config", "client", "command", "commandlog", "config", "hello", "info", "latency", "quit",
	"role", "select", "slowlog", NULL,
};

static Context *self;
static cairn_lease lease;
static char lease_path[PATH_MAX];
static unsigned long long slot;

static bool is_primary;
static uint64_t epoch;        /* at which the server may serve; 0 unless CAIRN.LEAD has promoted it */
static uint64_t last_epoch;   /* of the latest CAIRN.LEAD */
static uint64_t leased_until; /* the latest deadline of this epoch, or when its first lease is due */
static char *history;         /* see CAIRN.SETHISTORY */

static bool holding;      /* all clients are paused */
static bool guarding;     /* writes are paused, even under the lease; see CAIRN.GUARD */
static long long turns;   /* of the event loop, which does not turn during a script */
static uint64_t agent;    /* the client that has last run CAIRN.DO */
static uint64_t promoter; /* the client that has run CAIRN.LEAD in this turn of the event loop */
static uint64_t caller;   /* on a replica, the client of the latest command, and so of a running script */

/* newcomers are the reserved connections that have not shown yet that they belong to an agent or a replica. */
static struct { uint64_t client, deadline; } newcomers[RESERVED_CLIENTS];
static int newcomer_count;

#define RUN(...) run(Call(self, __VA_ARGS__))

static void run(Reply *reply)
{
	if (reply != NULL)
		FreeCallReply(reply);
}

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

/* release_clients ends a pause, except that writes continue to wait for the guard. */
static void release_clients(void)
{
	RUN("CLIENT", "c", "UNPAUSE");
	if (guarding)
		RUN("CLIENT", "ccc", "PAUSE", ENDLESS_MS, "WRITE");
}

static bool is_user_of_agents(String *user)
{
	const char *name = StringPtrLen(user, NULL);

	return strcmp(name, "cairn") == 0 || strncmp(name, "cairn-", strlen("cairn-")) == 0;
}

/* is_application reports whether a client is a connection with an application's user. The primary has no user. */
static bool is_application(uint64_t client)
{
	String *user = GetClientUserNameById(self, client);

	if (user == NULL)
		return false;
	bool is_agent = is_user_of_agents(user);
	FreeString(self, user);
	return !is_agent;
}

/*
 * disconnect_listed shuts down the sockets of the applications in a reply of CLIENT LIST, and frees that reply. No
 * further byte reaches them, even from an I/O thread, and the server frees each client when it notices. CLIENT KILL
 * would free a client at once, even the one whose command is in the filter.
 */
static void disconnect_listed(Reply *list)
{
	size_t length = 0;
	const char *text = list == NULL ? NULL : CallReplyStringPtr(list, &length);
	char *lines = text == NULL ? NULL : strndup(text, length);
	char *rest;

	run(list);
	if (lines == NULL)
		return;
	for (char *line = strtok_r(lines, "\n", &rest); line != NULL; line = strtok_r(NULL, "\n", &rest)) {
		const char *fd = strstr(line, " fd="); /* a line starts with "id=", and no name has a space */

		if (fd != NULL && is_application(strtoull(line + strlen("id="), NULL, 10)))
			shutdown(atoi(fd + strlen(" fd=")), SHUT_RDWR);
	}
	free(lines);
}

static void disconnect_applications(void)
{
	disconnect_listed(Call(self, "CLIENT", "c", "LIST"));
}

/* disconnect_application does nothing to other clients. */
static void disconnect_application(uint64_t client)
{
	static uint64_t previous; /* the rest of its pipeline still passes the filter */

	if (client == previous || !is_application(client))
		return;
	previous = client;
	disconnect_listed(Call(self, "CLIENT", "ccl", "LIST", "ID", (long long) client));
}

/* keep_turning makes the event loop turn during a hold, so that on_event_loop runs. */
static void keep_turning(Context *ctx, void *unused)
{
	if (holding)
		CreateTimer(ctx, HOLD_POLL_MS, keep_turning, NULL);
}

/* settle makes the server serve, hold or refuse, as the lease demands. */
static void settle(void)
{
	bool hold = is_primary && !has_lease();

	if (hold && cairn_lease_open(&lease, lease_path)) /* the agent may have replaced a deleted file */
		hold = !has_lease();
	if (hold && (epoch == 0 || is_overdue())) {
		Log(self, "warning", "becoming a detached replica, because this server has no lease");
		RUN("REPLICAOF", "cc", "127.0.0.1", "0");
		hold = is_primary; /* if the demotion has failed, the clients stay paused until it succeeds */
		if (hold)
			disconnect_applications();
	}
	if (hold == holding)
		return;
	holding = hold;
	if (hold) {
		pause_clients();
		keep_turning(self, NULL);
	} else {
		release_clients();
	}
}

static void set_guard(bool wanted)
{
	if (guarding == wanted)
		return;
	guarding = wanted;
	if (!holding)
		release_clients();
}

static bool has_word(Command *command, int position, const char *word)
{
	String *argument = CommandFilterArgGet(command, position);

	return argument != NULL && strcasecmp(StringPtrLen(argument, NULL), word) == 0;
}

static bool is_named(Command *command, const char *name)
{
	return has_word(command, 0, name);
}

static bool is_monitoring(Command *command)
{
	for (const char *const *name = monitoring_commands; *name != NULL; name++)
		if (is_named(command, *name))
			return true;
	return false;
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

/* filter runs before the server decides whether to postpone or refuse a command. */
static void filter(Command *command)
{
	if (!is_primary)
		filter_on_replica(command);
	if (!holding && (!is_primary || has_lease()))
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
	} else if (newcomer_count < RESERVED_CLIENTS && is_reserve_in_use()) { /* Valkey refuses any further ones */
		newcomers[newcomer_count].client = client;
		newcomers[newcomer_count].deadline = cairn_lease_now() + LOGIN_NS;
		newcomer_count++;
	}
}

/* refuse_newcomer turns each command of a newcomer into CAIRN.FULL, except for the logins of agents and replicas. */
static void refuse_newcomer(Command *command)
{
	static const char name[] = "cairn.full";

	if (newcomer_count == 0)
		return;
	uint64_t client = CommandFilterGetClientId(command);
	if (find_newcomer(client) < 0 || !is_application(client) || is_named(command, "ping"))
		return;
	if (is_named(command, "auth") && CommandFilterArgsCount(command) == 3 &&
	    is_user_of_agents(CommandFilterArgGet(command, 1)))
		return;
	CommandFilterArgReplace(command, 0, CreateString(NULL, name, strlen(name)));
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
	settle();
}

/* on_role_change runs before the server sends the error UNBLOCKED, which it has queued for each blocked client. */
static void on_role_change(Context *ctx, Event event, uint64_t subevent, void *data)
{
	bool was_primary = is_primary;

	is_primary = subevent == NOW_PRIMARY;
	epoch = 0;
	if (was_primary && !is_primary) {
		disconnect_applications();
		set_guard(false);
	}
}

static int forward(Context *ctx, Reply *reply)
{
	if (reply == NULL)
		return ReplyWithError(ctx, "ERR the command has no reply");
	ReplyWithCallReply(ctx, reply);
	FreeCallReply(reply);
	return OK;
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
	static const char name[] = "cairn.config";

	if (CommandFilterArgsCount(command) > 2 && is_named(command, "config") &&
	    strcasecmp(StringPtrLen(CommandFilterArgGet(command, 1), NULL), "get") == 0)
		CommandFilterArgReplace(command, 0, CreateString(NULL, name, strlen(name)));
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

int ValkeyModule_OnLoad(Context *ctx, String **argv, int argc)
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
	    RegisterCommandFilter(ctx, redirect_config_get, FILTER_NOT_OWN_COMMANDS) == NULL ||
	    RegisterCommandFilter(ctx, refuse_newcomer, FILTER_NOT_OWN_COMMANDS) == NULL ||
	    SubscribeToServerEvent(ctx, (Event) {EVENT_CLIENT, 1}, on_client_change) != OK ||
	    SubscribeToServerEvent(ctx, (Event) {EVENT_ROLE_CHANGED, 1}, on_role_change) != OK ||
	    SubscribeToServerEvent(ctx, (Event) {EVENT_LOOP, 1}, on_event_loop) != OK ||
	    RegisterCommandFilter(ctx, filter, FILTER_NOT_OWN_COMMANDS) == NULL)
		return FAILED;
	return OK;
}
