/* The clients' half of the cluster protocol, as cairn.c uses it. */
#ifndef SLOTS_H
#define SLOTS_H

#include "valkey.h"

/* Role is what the server is to the slots of its shard. */
typedef enum {
	ROLE_PRIMARY,
	ROLE_YIELDING, /* a primary whose lease has ended for a switchover */
	ROLE_REPLICA,
} Role;

/* slots_create_commands registers the commands that stand in for those of clients, and reports whether it could. */
bool slots_create_commands(Context *ctx);

/* slots_enable takes the arguments of CAIRN.SLOTS, and returns an error or NULL. It may be repeated with the same. */
const char *slots_enable(Context *ctx, String **arguments);

/*
 * slots_filter replaces a command that the server must not run. It reports whether the command is settled: it has been
 * replaced, or it belongs to the replication stream. has_postponed is set while paused commands may run in between.
 * This function and slots_awaits_primary need an earlier call of slots_enable.
 */
bool slots_filter(Command *command, const char *name, size_t length, Role role, bool has_postponed);

/*
 * slots_awaits_primary reports whether a replica should delay its redirections, because it has just lost its primary
 * and knows no successor. Clients would use up their attempts during the election. Call it in each turn.
 */
bool slots_awaits_primary(bool is_link_down);

/* slots_on_turn is called at the end of each turn of the event loop. */
void slots_on_turn(void);

void slots_on_disconnect(uint64_t client);

#endif
