/*
 * Valkey's WAIT counts every replica. But an election ignores a copy that is still joining or has been removed, and an
 * observer. A write that only such a replica has confirmed would be lost with the primary.
 *
 * So the module turns the acknowledgements of those replicas into 0. It keeps the true offsets for the agent, which
 * must see when a new copy has caught up.
 */
#include "acks.h"

#include <stdio.h>

#include "clients.h"

/* MAX_REPLICAS is far above the copies of a shard. MAX_HOST has room for a host name and a zero. */
enum { MAX_REPLICAS = 64, MAX_HOST = 256, MAX_PORT = 8 };

/* Replica has what a replica has announced. */
typedef struct {
	uint64_t client;
	char host[MAX_HOST], port[MAX_PORT];
	unsigned long long offset;
} Replica;

static Replica replicas[MAX_REPLICAS];
static int replica_count;

/* voters has " HOST:PORT " for each replica that counts. If it is NULL, all count. */
static char *voters;

static Replica *find_replica(uint64_t client)
{
	for (int i = 0; i < replica_count; i++)
		if (replicas[i].client == client)
			return &replicas[i];
	return NULL;
}

static bool is_voter(const Replica *replica)
{
	char address[MAX_HOST + MAX_PORT + sizeof " : "];

	snprintf(address, sizeof address, " %s:%s ", replica->host, replica->port);
	return strstr(voters, address) != NULL;
}

/* acknowledge handles REPLCONF ACK OFFSET [FACK OFFSET]. replica is NULL if it has announced no address. */
static void acknowledge(Command *command, Replica *replica)
{
	if (replica != NULL)
		StringToULongLong(CommandFilterArgGet(command, 2), &replica->offset);
	if (voters == NULL || (replica != NULL && is_voter(replica)))
		return;
	for (int i = 2; i < CommandFilterArgsCount(command); i += 2)
		CommandFilterArgReplace(command, i, CreateString(NULL, "0", 1));
}

void acks_filter(Command *command)
{
	uint64_t client = CommandFilterGetClientId(command);
	Replica *replica = find_replica(client);

	if (CommandFilterArgsCount(command) < 3)
		return;
	if (has_word(command, 1, "ack")) {
		acknowledge(command, replica);
		return;
	}
	bool is_port = has_word(command, 1, "listening-port");
	if (!is_port && !has_word(command, 1, "ip-address"))
		return;
	if (replica == NULL) {
		if (replica_count == MAX_REPLICAS || !is_agent(client))
			return;
		replica = &replicas[replica_count++];
		*replica = (Replica) {.client = client};
	}
	const char *value = text_of(CommandFilterArgGet(command, 2));
	if (is_port)
		snprintf(replica->port, sizeof replica->port, "%s", value);
	else
		snprintf(replica->host, sizeof replica->host, "%s", value);
}

void acks_on_disconnect(uint64_t client)
{
	Replica *replica = find_replica(client);

	if (replica != NULL)
		*replica = replicas[--replica_count];
}

/* CAIRN.VOTERS TEXT names the replicas that count, as HOST:PORT with spaces between them. The text * stands for all. */
static int voters_command(Context *ctx, String **argv, int argc)
{
	if (argc != 2)
		return WrongArity(ctx);
	if (is_application(GetClientId(ctx))) /* deniedCommands cannot name a command that an older module lacks */
		return ReplyWithError(ctx, "NOPERM only the agent may run this command");
	const char *text = text_of(argv[1]);
	free(voters);
	voters = NULL;
	if (strcmp(text, "*") != 0) {
		voters = allocate(strlen(text) + strlen("  "), 1);
		sprintf(voters, " %s ", text);
	}
	return ReplyWithSimpleString(ctx, "OK");
}

/* CAIRN.ACKS returns the true offset of each replica, by "HOST PORT". */
static int acks_command(Context *ctx, String **argv, int argc)
{
	ReplyWithMap(ctx, replica_count);
	for (int i = 0; i < replica_count; i++) {
		char address[MAX_HOST + MAX_PORT + sizeof " "];

		snprintf(address, sizeof address, "%.*s %.*s", MAX_HOST - 1, replicas[i].host, MAX_PORT - 1, replicas[i].port);
		ReplyWithCString(ctx, address);
		ReplyWithLongLong(ctx, replicas[i].offset);
	}
	return OK;
}

bool acks_create_commands(Context *ctx, const char *flags)
{
	return CreateCommand(ctx, "cairn.voters", voters_command, flags, 0, 0, 0) == OK &&
	       CreateCommand(ctx, "cairn.acks", acks_command, flags, 0, 0, 0) == OK;
}
