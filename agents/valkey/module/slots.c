/*
 * Lets a standalone server speak the clients' half of the cluster protocol.
 *
 * Shard i of n owns each slot s with s * n / 16384 == i, and that never changes. So the map only says where to send a
 * client. It never decides whether a command may run, and a stale map costs only a further redirection.
 *
 * A filter cannot reply, so it replaces a command by a stand-in that does:
 *
 *	CAIRN.MOVED SLOT   redirects the client. It counts as a write, so that a pause of writes delays it.
 *	CAIRN.REPLY TEXT   sends a status or an error.
 *	CAIRN.CLUSTER ...  answers CLUSTER from the map.
 *	CAIRN.INFO ...     answers INFO as a cluster would.
 *
 * The server checks the ACL of the stand-in, so every user must be allowed all four (slotCommands in conf.go). The last
 * two check the user's rights for the original command.
 *
 * Transactions
 *
 * Inside MULTI, the server would queue a stand-in, and run the other commands: a torn transaction. So the module never
 * lets it queue a refusal. Instead it pretends that a transaction is open, and runs none of its commands:
 *
 *  1. On a replica without READONLY, it pretends from MULTI on. Each command with keys gets a redirection.
 *  2. Any other transaction is real until a command must be refused. That command becomes DISCARD, so its reply is OK.
 *     The next command with keys gets the redirection. EXEC gets it if there is none, and gets any other error.
 *
 * The second way alone would do, but valkey-go mishandles MOVED as the reply to EXEC.
 */
#include "slots.h"

#include <errno.h>
#include <limits.h>
#include <stdio.h>

#include "cairn_lease.h"
#include "clients.h"
#include "keys.h"
#include "map.h"

/* SUCCESSOR_WAIT_NS outlasts a switchover and the failover after a crash, but not the time-out of most clients. */
#define SUCCESSOR_WAIT_NS (1000 * 1000 * 1000ull)
/* MIN_VERSION is 9.1.0, the first version that tells which client is the primary. */
#define MIN_VERSION 0x090100

enum {
	ANY_SLOT = -3,      /* see script_slot */
	ID_LENGTH = 40,     /* of a server or a shard */
	CACHE_SIZE = 1024,  /* a power of two; further connections cost a look-up in the dictionary */
	MAX_REDIRECT = sizeof "-MOVED 16383 " + MAX_ADDRESS,
};

static const char cross_slot_error[] = "-CROSSSLOT Keys in request don't hash to the same slot";
static const char aborted_error[] = "-EXECABORT Transaction discarded because of previous errors.";

/* Refusal is the reason why a command must not run: an error, or else the slot to which the client is redirected. */
typedef struct { const char *error; int slot; } Refusal;

static const Refusal no_refusal = {NULL, NO_KEYS};

/* Transaction is what the module knows about the transaction of a connection. */
typedef struct {
	enum {
		CLOSED,
		OPEN, /* the server has seen MULTI, but may have refused it */
		PRETENDED,
	} state;
	int slot;        /* of the keys so far, while it is OPEN */
	bool has_script; /* while it is OPEN */
	Refusal owed;    /* that the client has yet to get, while it is PRETENDED */
	bool has_failed; /* the client has got an error, while it is PRETENDED */
	char *redirect;  /* the first redirection; ioredis repeats a transaction only if all its errors are equal */
} Transaction;

typedef struct {
	uint64_t id;
	bool is_primary; /* it carries the replication stream */
	Transaction transaction;
} Connection;

/* The arguments of CAIRN.SLOTS. shards is 0 before that command. */
static int own_shard, shards;
static char own_address[MAX_ADDRESS];
static char own_id[ID_LENGTH + 1];
static char map_path[PATH_MAX];
static int first_slot, end_slot; /* this shard owns [first_slot, end_slot) */

static Dict *connections; /* by id; has each connection that has sent a command */
static Connection *cache[CACHE_SIZE];

/*
 * script_slot is the only slot that the running script may use. It is NO_KEYS until the first key of a script that has
 * declared none, and ANY_SLOT if the module does not know which script runs.
 */
static int script_slot = ANY_SLOT;

/* overtaken is a client that this primary has redirected to itself in this turn; see moved_command. */
static uint64_t overtaken;

static int first_slot_of(int shard)
{
	return (shard * SLOTS + shards - 1) / shards;
}

static inline bool is_own(int slot)
{
	return slot >= first_slot && slot < end_slot;
}

static inline bool is_refused(Refusal refusal)
{
	return refusal.error != NULL || refusal.slot != NO_KEYS;
}

static bool is_script_running(void)
{
	return GetContextFlags(NULL) & FLAG_SCRIPT;
}

static uint64_t flags_of(uint64_t id)
{
	Client client = {.version = 1};

	return GetClientInfoById(&client, id) == OK ? client.flags : 0;
}

static Connection *load_connection(uint64_t id)
{
	Connection *connection = DictGetC(connections, &id, sizeof id, NULL);

	if (connection == NULL) {
		if (GetClientInfoById(NULL, id) != OK)
			return NULL;
		connection = allocate(1, sizeof *connection);
		connection->id = id;
		connection->is_primary = flags_of(id) & CLIENT_PRIMARY;
		DictSetC(connections, &id, sizeof id, connection);
	}
	cache[id % CACHE_SIZE] = connection;
	return connection;
}

/* find_connection returns NULL for the client of a script or of another module. */
static inline Connection *find_connection(uint64_t id)
{
	Connection *connection = cache[id % CACHE_SIZE];

	return connection != NULL && connection->id == id ? connection : load_connection(id);
}

static void reset_transaction(Transaction *transaction, int state)
{
	if (transaction->redirect != NULL)
		free(transaction->redirect);
	*transaction = (Transaction) {.state = state, .slot = NO_KEYS, .owed = no_refusal};
}

/* replace_command replaces a command with all its arguments. argument may be NULL. */
static void replace_command(Command *command, const char *name, const char *argument)
{
	for (int i = CommandFilterArgsCount(command) - 1; i > 0; i--)
		CommandFilterArgDelete(command, i);
	rename_command(command, name);
	if (argument != NULL)
		CommandFilterArgInsert(command, 1, CreateString(NULL, argument, strlen(argument)));
}

/* reply_with replaces a command by one whose reply is "+STATUS" or "-ERROR". It returns true, for slots_filter. */
static bool reply_with(Command *command, const char *text)
{
	replace_command(command, "cairn.reply", text);
	return true;
}

/* refuse replaces a command by one that sends a refusal. It returns true, for slots_filter. */
static bool refuse(Command *command, Refusal refusal)
{
	char digits[12];

	if (refusal.error != NULL)
		return reply_with(command, refusal.error);
	snprintf(digits, sizeof digits, "%d", refusal.slot);
	replace_command(command, "cairn.moved", digits);
	return true;
}

/* is_serving reports whether the server has current data for any client. */
static bool is_serving(Role role)
{
	return role == ROLE_PRIMARY || (role == ROLE_REPLICA && !(GetContextFlags(NULL) & FLAG_LINK_DOWN));
}

/* may_read reports whether a server that is not the primary answers the reads of a client. */
static bool may_read(uint64_t id, Role role)
{
	return is_serving(role) && (flags_of(id) & CLIENT_READONLY);
}

/* judge returns the reason why a client's command must not run here. It does not look at the client's transaction. */
static inline Refusal judge(uint64_t id, const Spec *spec, int slot, Role role)
{
	if (slot == NO_KEYS)
		return (Refusal) {spec->error, NO_KEYS};
	if (slot == CROSS_SLOT)
		return (Refusal) {cross_slot_error, NO_KEYS};
	if (is_own(slot) && role == ROLE_PRIMARY)
		return no_refusal;
	if (is_own(slot) && !spec->needs_primary &&
	    (spec->kind == KIND_SSUBSCRIBE ? is_serving(role) : may_read(id, role)))
		return no_refusal;
	return (Refusal) {NULL, slot};
}

/* judge_nested returns the error for a command of a script or a module. After MOVED, a client would run it again. */
static const char *judge_nested(Command *command, const Spec *spec, int slot, Role role)
{
	if (slot == NO_KEYS)
		return spec->error;
	if (!is_own(slot) || (role == ROLE_REPLICA && script_slot == NO_KEYS))
		return "-ERR Attempted to access a non local key in a cluster node";
	if (script_slot == NO_KEYS)
		script_slot = slot;
	if (script_slot != ANY_SLOT && script_slot != slot && is_script_running())
		return "-ERR Script attempted to access keys that do not hash to the same slot";
	return spec->kind == KIND_SORT ? keys_check_sort(command, slot) : NULL;
}

/* filter_about_cluster handles the commands with which clients learn about the cluster. */
static bool filter_about_cluster(Command *command, const Spec *spec)
{
	switch (spec->kind) {
	case KIND_ASKING: /* slots never migrate, so it has no effect */
		return reply_with(command, "+OK");
	case KIND_CLUSTER:
		rename_command(command, "cairn.cluster");
		return true;
	case KIND_INFO:
		rename_command(command, "cairn.info");
		return true;
	default:
		return false;
	}
}

static bool filter_nested(Command *command, const Spec *spec, int slot, Role role)
{
	const char *error = judge_nested(command, spec, slot, role);

	if (error != NULL)
		return reply_with(command, error);
	/* Another module has no user whose rules the stand-in could apply. */
	return spec->kind != KIND_PLAIN && is_script_running() && filter_about_cluster(command, spec);
}

/* set_script_slot is called with the slot of a command that may run a script, and with ANY_SLOT for other commands. */
static inline void set_script_slot(int slot)
{
	if (slot != script_slot && !is_script_running()) /* other clients pass the filter during a slow script */
		script_slot = slot;
}

/* filter_pretended answers each command of a transaction that the server does not know. spec may be NULL. */
static bool filter_pretended(Command *command, Transaction *transaction, const Spec *spec, int slot)
{
	Refusal owed = transaction->owed;
	bool has_failed = transaction->has_failed;

	if (spec == NULL) { /* the server refuses the command */
		transaction->has_failed = true;
		if (has_word(command, 0, "exec"))
			reset_transaction(transaction, CLOSED);
		return false;
	}
	switch (spec->kind) {
	case KIND_RESET:
	case KIND_QUIT:
		reset_transaction(transaction, CLOSED);
		return false;
	case KIND_DISCARD:
		reset_transaction(transaction, CLOSED);
		return reply_with(command, "+OK");
	case KIND_EXEC:
		reset_transaction(transaction, CLOSED);
		if (is_refused(owed))
			return refuse(command, owed);
		return has_failed ? reply_with(command, aborted_error) : refuse(command, (Refusal) {NULL, first_slot});
	default:
		break;
	}
	if (slot == NO_KEYS || owed.error != NULL) /* a redirection would make the client repeat what cannot succeed */
		return reply_with(command, "+QUEUED");
	transaction->owed = no_refusal;
	transaction->has_failed = true;
	if (is_refused(owed))
		return refuse(command, owed);
	if (transaction->redirect != NULL)
		return reply_with(command, transaction->redirect);
	return refuse(command, slot == CROSS_SLOT ? (Refusal) {cross_slot_error, NO_KEYS} : (Refusal) {NULL, slot});
}

/* extend_transaction adds a command that the server will queue, and returns a refusal if its slot differs. */
static Refusal extend_transaction(Connection *connection, const Spec *spec, int slot)
{
	Transaction *transaction = &connection->transaction;

	transaction->has_script |= spec->kind == KIND_SCRIPT;
	if (slot == NO_KEYS || slot == transaction->slot)
		return no_refusal;
	if (transaction->slot == NO_KEYS) {
		transaction->slot = slot;
		return no_refusal;
	}
	if (flags_of(connection->id) & CLIENT_MULTI)
		return (Refusal) {cross_slot_error, NO_KEYS};
	reset_transaction(transaction, CLOSED);
	return no_refusal;
}

/* refuse_client refuses a command of a connection, and with it the connection's transaction. */
static bool refuse_client(Command *command, Connection *connection, Refusal refusal)
{
	Transaction *transaction = &connection->transaction;

	if (!(flags_of(connection->id) & CLIENT_MULTI))
		return refuse(command, refusal);
	reset_transaction(transaction, PRETENDED);
	transaction->owed = refusal;
	replace_command(command, "discard", NULL);
	return true;
}

/* may_open_transaction reports whether the state of a connection allows MULTI. */
static bool may_open_transaction(uint64_t id)
{
	return (flags_of(id) & (CLIENT_AUTHENTICATED | CLIENT_MULTI | CLIENT_SUBSCRIBED)) == CLIENT_AUTHENTICATED;
}

static bool filter_multi(Command *command, Connection *connection, Role role)
{
	Transaction *transaction = &connection->transaction;

	if (role != ROLE_PRIMARY && !may_read(connection->id, role) && may_open_transaction(connection->id)) {
		reset_transaction(transaction, PRETENDED);
		return reply_with(command, "+OK");
	}
	if (transaction->state == CLOSED || !(flags_of(connection->id) & CLIENT_MULTI))
		reset_transaction(transaction, OPEN);
	return false;
}

/* filter_special handles the commands of a connection whose keys are in order, but that are not KIND_PLAIN. */
static bool filter_special(Command *command, Connection *connection, const Spec *spec, int slot, Role role)
{
	const char *error;

	switch (spec->kind) {
	case KIND_MULTI:
		return filter_multi(command, connection, role);
	case KIND_EXEC:
	case KIND_DISCARD:
	case KIND_RESET:
		reset_transaction(&connection->transaction, CLOSED);
		return false;
	case KIND_PING: /* clients test their idle connections, and a detached replica would refuse that */
		if (is_serving(role) || CommandFilterArgsCount(command) > 1 ||
		    (flags_of(connection->id) & (CLIENT_SUBSCRIBED | CLIENT_MULTI)))
			return false;
		return reply_with(command, "+PONG");
	case KIND_SORT: /* as in a cluster, this error does not abort a transaction */
		error = keys_check_sort(command, slot);
		return error != NULL && reply_with(command, error);
	default:
		return filter_about_cluster(command, spec);
	}
}

bool slots_filter(Command *command, const char *name, size_t length, Role role, bool has_postponed)
{
	uint64_t id = CommandFilterGetClientId(command);
	Connection *connection = find_connection(id);
	int slot = NO_KEYS;

	if (connection != NULL && connection->is_primary) {
		set_script_slot(ANY_SLOT);
		return true;
	}
	const Spec *spec = keys_inspect(command, name, length, &slot);
	if (connection == NULL)
		return spec != NULL && filter_nested(command, spec, slot, role);
	Transaction *transaction = &connection->transaction;
	if (transaction->state == PRETENDED) {
		if (!(flags_of(id) & CLIENT_MULTI))
			return filter_pretended(command, transaction, spec, slot);
		reset_transaction(transaction, OPEN); /* the user may not run DISCARD, and that error makes EXEC fail */
	}
	if (spec == NULL)
		return false;
	if (id == overtaken)
		role = ROLE_YIELDING;
	Refusal refusal = judge(id, spec, slot, role);
	if (transaction->state == OPEN && !is_refused(refusal))
		refusal = extend_transaction(connection, spec, slot);
	if (is_refused(refusal))
		return refuse_client(command, connection, refusal);
	if (spec->kind == KIND_SCRIPT && transaction->state != OPEN && !has_postponed)
		set_script_slot(slot);
	else if (spec->kind == KIND_EXEC && transaction->has_script && !has_postponed)
		set_script_slot(transaction->slot);
	else
		set_script_slot(ANY_SLOT);
	return spec->kind != KIND_PLAIN && filter_special(command, connection, spec, slot, role);
}

static bool is_own_address(Text address)
{
	return address.length == strlen(own_address) && memcmp(address.bytes, own_address, address.length) == 0;
}

bool slots_awaits_primary(bool is_link_down)
{
	static bool was_link_down = true; /* a server that has just started has no clients to keep waiting */
	static uint64_t deadline, lost_epoch;

	if (!is_link_down) {
		was_link_down = false;
		return false;
	}
	if (!was_link_down) {
		was_link_down = true;
		map_refresh(map_path, shards);
		lost_epoch = map_epoch(own_shard);
		deadline = cairn_lease_now() + SUCCESSOR_WAIT_NS;
	}
	if (cairn_lease_now() >= deadline)
		return false;
	map_refresh(map_path, shards);
	if (map_epoch(own_shard) > lost_epoch && map_count(own_shard) > 0 && !is_own_address(map_address(own_shard, 0)))
		deadline = 0;
	return deadline != 0;
}

void slots_on_turn(void)
{
	overtaken = 0;
}

void slots_on_disconnect(uint64_t id)
{
	Connection *connection;

	if (connections == NULL || DictDelC(connections, &id, sizeof id, &connection) != OK)
		return;
	if (cache[id % CACHE_SIZE] == connection)
		cache[id % CACHE_SIZE] = NULL;
	free(connection->transaction.redirect);
	free(connection);
}

/*
 * find_target returns the address to which a server that is not the primary of a shard sends its clients, or an empty
 * text. If the map still names this server, the other copies take turns, because they may know more. CLUSTERDOWN is the
 * last resort, because several clients keep their map after that error.
 */
static Text find_target(int shard)
{
	static unsigned turn;

	map_refresh(map_path, shards);
	int count = map_count(shard);
	if (count > 0 && !is_own_address(map_address(shard, 0)))
		return map_address(shard, 0);
	return count > 1 ? map_address(shard, 1 + turn++ % (count - 1)) : (Text) {"", 0};
}

/* CAIRN.MOVED SLOT redirects the client to the primary of a slot. */
static int moved_command(Context *ctx, String **argv, int argc)
{
	unsigned long long slot;
	Text target;

	if (shards == 0 || argc != 2 || StringToULongLong(argv[1], &slot) != OK || slot >= SLOTS)
		return WrongArity(ctx);
	/* The module queues no redirection. After DeauthenticateAndCloseClient, EXEC would continue as the default user. */
	if (GetContextFlags(ctx) & FLAG_MULTI)
		return ReplyWithError(ctx, "NOPERM only the module may use this command");
	if (is_own(slot) && (GetContextFlags(NULL) & FLAG_PRIMARY)) {
		/*
		 * The server has become the primary while the command waited. The rest of a pipeline must not overtake it. What
		 * the server has parsed follows in this turn, but the module cannot tell when the other bytes do.
		 */
		if (overtaken != GetClientId(ctx) && has_unparsed_input(GetClientId(ctx))) {
			disconnect_application(GetClientId(ctx));
			DeauthenticateAndCloseClient(ctx, GetClientId(ctx)); /* so that the server discards those bytes */
		}
		overtaken = GetClientId(ctx);
		target = (Text) {own_address, strlen(own_address)};
	} else {
		target = find_target(slot * shards / SLOTS);
	}
	if (target.length == 0)
		return ReplyWithError(ctx, "CLUSTERDOWN this server knows no primary for the slot: see cairn status");
	char *line = allocate(MAX_REDIRECT, 1);
	snprintf(line, MAX_REDIRECT, "-MOVED %llu %.*s", slot, (int) target.length, target.bytes);
	ReplyWithError(ctx, line + strlen("-"));
	Connection *connection = find_connection(GetClientId(ctx));
	if (connection != NULL && connection->transaction.state == PRETENDED && connection->transaction.redirect == NULL)
		connection->transaction.redirect = line;
	else
		free(line);
	return OK;
}

/* CAIRN.REPLY +STATUS|-ERROR sends that reply. */
static int reply_command(Context *ctx, String **argv, int argc)
{
	const char *text = argc == 2 ? text_of(argv[1]) : "";

	if (strlen(text) < 2 || strpbrk(text, "\r\n") != NULL)
		return WrongArity(ctx);
	return (text[0] == '+' ? ReplyWithSimpleString : ReplyWithError)(ctx, text + 1);
}

/* reply_with_edit sends a text in which the first occurrence of a pattern has been replaced. */
static int reply_with_edit(Context *ctx, Text text, const char *pattern, const char *replacement)
{
	const char *found = memmem(text.bytes, text.length, pattern, strlen(pattern));

	if (found == NULL)
		return ReplyWithVerbatimString(ctx, text.bytes, text.length);
	size_t before = found - text.bytes;
	size_t after = text.length - before - strlen(pattern);
	char *edited = allocate(before + strlen(replacement) + after, 1);
	char *end = mempcpy(edited, text.bytes, before);
	end = mempcpy(end, replacement, strlen(replacement));
	end = mempcpy(end, found + strlen(pattern), after);
	ReplyWithVerbatimString(ctx, edited, end - edited);
	free(edited);
	return OK;
}

/* CAIRN.INFO [SECTION...] answers like INFO, but reports the cluster mode. Some clients refuse a server without it. */
static int info_command(Context *ctx, String **argv, int argc)
{
	static const char disabled[] = "\ncluster_enabled:0";
	Reply *reply = Call(ctx, "INFO", "CEv", argv + 1, (size_t) argc - 1); /* C applies the user's rules */
	size_t length;

	if (reply == NULL || CallReplyType(reply) == REPLY_ERROR)
		return forward(ctx, reply);
	const char *original = CallReplyStringPtr(reply, &length);
	char *text = memcpy(allocate(length, 1), original, length);
	char *found = memmem(text, length, disabled, strlen(disabled));
	if (found != NULL)
		found[strlen(disabled) - 1] = '1';
	reply_with_edit(ctx, (Text) {text, length}, "_mode:standalone\r", "_mode:cluster\r");
	free(text);
	FreeCallReply(reply);
	return OK;
}

/* reply_with_nodes marks the line of this server. */
static int reply_with_nodes(Context *ctx)
{
	char start[ID_LENGTH + MAX_ADDRESS + sizeof " @0 "];
	char marked[sizeof start + sizeof "myself,"];

	snprintf(start, sizeof start, "%s %s@0 ", own_id, own_address);
	snprintf(marked, sizeof marked, "%smyself,", start);
	return reply_with_edit(ctx, map_text(ANSWER_NODES), start, marked);
}

static int reply_with_cluster_info(Context *ctx, bool is_recent)
{
	static const char failed[] = "cluster_state:fail\r\n";
	char epoch[64];

	if (!is_recent)
		return ReplyWithVerbatimString(ctx, failed, strlen(failed));
	snprintf(epoch, sizeof epoch, "cluster_my_epoch:%llu\r", (unsigned long long) map_epoch(own_shard));
	return reply_with_edit(ctx, map_text(ANSWER_INFO), "cluster_my_epoch:0\r", epoch);
}

/* CAIRN.CLUSTER SUBCOMMAND [ARGUMENT...] answers the subcommands of CLUSTER that clients need. */
static int cluster_command(Context *ctx, String **argv, int argc)
{
	if (shards == 0 || argc < 2)
		return WrongArity(ctx);
	/* D only checks the command's name, its arguments, and with C the user's rules. Only errno tells the result. */
	errno = 0;
	Reply *verdict = Call(ctx, "CLUSTER", "CDEv", argv + 1, (size_t) argc - 1);
	if (errno != 0)
		return forward(ctx, verdict);
	if (verdict != NULL)
		FreeCallReply(verdict);

	const char *name = text_of(argv[1]);
	if (strcasecmp(name, "keyslot") == 0)
		return ReplyWithLongLong(ctx, ClusterKeySlot(argv[2]));
	if (strcasecmp(name, "myid") == 0)
		return ReplyWithCString(ctx, own_id);
	if (strcasecmp(name, "myshardid") == 0) {
		char id[ID_LENGTH + 1];

		snprintf(id, sizeof id, "%040x", own_shard + 1); /* see shardID in topology.go */
		return ReplyWithCString(ctx, id);
	}
	bool is_recent = map_refresh(map_path, shards);
	if (strcasecmp(name, "info") == 0)
		return reply_with_cluster_info(ctx, is_recent);
	bool is_nodes = strcasecmp(name, "nodes") == 0;
	bool is_slots = strcasecmp(name, "slots") == 0;
	if (!is_nodes && !is_slots && strcasecmp(name, "shards") != 0)
		return ReplyWithError(ctx, "ERR this subcommand of CLUSTER is not available: Cairn manages the cluster");
	if (!is_recent) /* the client then asks another server */
		return ReplyWithError(ctx, "CLUSTERDOWN this server has no recent map: see cairn status");
	if (is_nodes)
		return reply_with_nodes(ctx);
	map_reply(ctx, is_slots ? ANSWER_SLOTS : ANSWER_SHARDS);
	return OK;
}

bool slots_create_commands(Context *ctx)
{
#define ALWAYS "fast allow-stale allow-loading no-monitor"
	/* Valkey 9.1.0 crashes if a command asks for the flags of the client of a script. */
	const char *moved_flags = ALWAYS " allow-busy may-replicate deny-script";

	return CreateCommand(ctx, "cairn.moved", moved_command, moved_flags, 0, 0, 0) == OK &&
	       CreateCommand(ctx, "cairn.reply", reply_command, ALWAYS " allow-busy", 0, 0, 0) == OK &&
	       CreateCommand(ctx, "cairn.cluster", cluster_command, ALWAYS, 0, 0, 0) == OK &&
	       CreateCommand(ctx, "cairn.info", info_command, ALWAYS, 0, 0, 0) == OK;
}

const char *slots_enable(Context *ctx, String **arguments)
{
	unsigned long long shard, count;
	const char *address = text_of(arguments[2]);
	const char *id = text_of(arguments[3]);
	const char *path = text_of(arguments[4]);

	if (StringToULongLong(arguments[0], &shard) != OK || StringToULongLong(arguments[1], &count) != OK ||
	    shard >= count || count > MAX_SHARDS || strlen(address) >= MAX_ADDRESS || strlen(id) != ID_LENGTH ||
	    strlen(path) >= PATH_MAX)
		return "ERR want a shard, the number of shards, an address, an id and the path of the map";
	if (shards != 0 && (shards != (int) count || own_shard != (int) shard))
		return "ERR the server already owns other slots";
	if (GetServerVersion() < MIN_VERSION)
		return "ERR the cluster protocol needs Valkey 9.1 or later";
	if (shards == 0 && !keys_learn_commands(ctx))
		return "ERR cannot read the table of commands";
	if (shards == 0)
		connections = CreateDict(NULL);
	own_shard = shard;
	shards = count;
	first_slot = first_slot_of(own_shard);
	end_slot = first_slot_of(own_shard + 1);
	strcpy(own_address, address);
	strcpy(own_id, id);
	strcpy(map_path, path);
	return NULL;
}
