/* Makes WAIT and WAITAOF count only the replicas that an election would ask. */
#ifndef ACKS_H
#define ACKS_H

#include "valkey.h"

/* acks_create_commands registers CAIRN.VOTERS and CAIRN.ACKS, and reports whether it could. */
bool acks_create_commands(Context *ctx, const char *flags);

/* acks_filter is called with each REPLCONF. */
void acks_filter(Command *command);

void acks_on_disconnect(uint64_t client);

#endif
