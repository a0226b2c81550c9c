/* The module API tells little about a client, so this file reads the lines of CLIENT LIST. */
#include "clients.h"

#include <sys/socket.h>

enum {
	STALL_MS = 250,      /* how long a released client may be silent in the middle of a command */
	MAX_SUSPECTS = 1024, /* further clients that stall wait for their own time-outs */
};

static const char *const monitoring_commands[] = {
	"acl", "auth", "cairn.config", "client", "command", "commandlog", "config", "hello", "info", "latency", "quit",
	"readonly", "readwrite", "role", "select", "slowlog", NULL,
};

/* Suspects are the clients that had unparsed input when a pause ended, with the bytes that they had sent. */
typedef struct {
	int count;
	struct { uint64_t client, received; } all[MAX_SUSPECTS];
} Suspects;

bool is_user_of_agents(String *user)
{
	const char *name = text_of(user);

	return strcmp(name, "cairn") == 0 || strncmp(name, "cairn-", strlen("cairn-")) == 0;
}

/* has_user reports whether a client has a user of the agents, or else a user of applications. */
static bool has_user(uint64_t client, bool of_agents)
{
	String *user = GetClientUserNameById(self, client);

	if (user == NULL)
		return false;
	bool matches = is_user_of_agents(user) == of_agents;
	FreeString(self, user);
	return matches;
}

bool is_application(uint64_t client)
{
	return has_user(client, false);
}

bool is_agent(uint64_t client)
{
	return has_user(client, true);
}

static bool is_monitoring_name(const char *name, size_t length)
{
	for (const char *const *known = monitoring_commands; *known != NULL; known++)
		if (strlen(*known) == length && strncasecmp(name, *known, length) == 0)
			return true;
	return false;
}

bool is_monitoring(Command *command)
{
	size_t length;
	const char *name = StringPtrLen(CommandFilterArgGet(command, 0), &length);

	return is_monitoring_name(name, length);
}

/* take_lines returns the text of a reply of CLIENT LIST, which the caller must free. It frees the reply. */
static char *take_lines(Reply *list)
{
	size_t length = 0;
	const char *text = list == NULL ? NULL : CallReplyStringPtr(list, &length);
	char *lines = allocate(length, 1);

	if (text != NULL)
		memcpy(lines, text, length);
	run(list);
	return lines;
}

static char *describe(uint64_t client)
{
	return take_lines(Call(self, "CLIENT", "ccl", "LIST", "ID", (long long) client));
}

/* field returns the rest of a line from the value of a key such as " fd=", or "". No value has a space. */
static const char *field(const char *line, const char *key)
{
	const char *found = strstr(line, key);

	return found == NULL ? "" : found + strlen(key);
}

static uint64_t number(const char *line, const char *key)
{
	return strtoull(field(line, key), NULL, 10);
}

/* has_any_flag reports whether a client has one of some flags. */
static bool has_any_flag(const char *line, const char *flags)
{
	const char *own = field(line, " flags=");

	return strcspn(own, flags) < strcspn(own, " ");
}

/* is_waiting reports whether a client is blocked or held. A held client has the flag u within CAIRN.DO. */
static bool is_waiting(const char *line)
{
	return has_any_flag(line, "bu");
}

/* A replica cannot answer a client that was blocked (flag c), is in a transaction (x), or waits for data. */
bool survives_switchover(const char *line)
{
	const char *command = field(line, " cmd=");

	if (has_any_flag(line, "cx"))
		return false;
	return !is_waiting(line) || strncmp(command, "cairn.", strlen("cairn.")) == 0 ||
	       is_monitoring_name(command, strcspn(command, "| "));
}

/*
 * disconnect_listed shuts down the sockets of the applications in some lines, and frees those. No further byte reaches
 * the clients, even from an I/O thread, and the server frees each one when it notices. CLIENT KILL would free a client
 * at once, even the one whose command is in the filter.
 */
static void disconnect_listed(char *lines, bool (*is_spared)(const char *line))
{
	char *rest;

	for (char *line = strtok_r(lines, "\n", &rest); line != NULL; line = strtok_r(NULL, "\n", &rest)) {
		if (is_spared != NULL && is_spared(line))
			continue;
		if (*field(line, " fd=") != '\0' && is_application(number(line, "id="))) /* a line starts with "id=" */
			shutdown(atoi(field(line, " fd=")), SHUT_RDWR);
	}
	free(lines);
}

void disconnect_applications(bool (*is_spared)(const char *line))
{
	disconnect_listed(take_lines(Call(self, "CLIENT", "c", "LIST")), is_spared);
}

void disconnect_application(uint64_t client)
{
	static uint64_t previous; /* the rest of its pipeline still passes the filter */

	if (client == previous || !is_application(client))
		return;
	previous = client;
	disconnect_listed(describe(client), NULL);
}

bool has_unparsed_input(uint64_t client)
{
	char *line = describe(client);
	bool has_input = number(line, " qbuf=") > 0;

	free(line);
	return has_input;
}

/*
 * If a pause has caught a pipeline in the middle of a command, Valkey up to 9.1.0 parses the rest only when a further
 * byte arrives (valkey-io/valkey#4531). The client waits for its replies meanwhile, until its time-out.
 * No call of the module API resumes the parser. disconnect_stalled at least lets such a client try again.
 */
static void disconnect_stalled(Context *ctx, void *data)
{
	Suspects *suspects = data;

	for (int i = 0; i < suspects->count; i++) {
		char *line = describe(suspects->all[i].client);
		bool is_silent = number(line, " tot-net-in=") == suspects->all[i].received;

		if (is_silent && number(line, " qbuf=") > 0 && !is_waiting(line))
			disconnect_listed(line, NULL);
		else
			free(line);
	}
	free(suspects);
}

void watch_held_clients(void)
{
	Suspects *suspects = allocate(1, sizeof *suspects);
	char *lines = take_lines(Call(self, "CLIENT", "ccc", "LIST", "FLAGS", "b"));
	char *rest;

	for (char *line = strtok_r(lines, "\n", &rest); line != NULL; line = strtok_r(NULL, "\n", &rest)) {
		if (number(line, " qbuf=") == 0 || suspects->count == MAX_SUSPECTS)
			continue;
		suspects->all[suspects->count].client = number(line, "id=");
		suspects->all[suspects->count].received = number(line, " tot-net-in=");
		suspects->count++;
	}
	free(lines);
	if (suspects->count > 0)
		CreateTimer(self, STALL_MS, disconnect_stalled, suspects);
	else
		free(suspects);
}
