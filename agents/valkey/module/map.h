/* Reads the map that the agent writes. topology.go describes the file. */
#ifndef MAP_H
#define MAP_H

#include "valkey.h"

/* MAX_SHARDS is maxShards in limits.go. MAX_ADDRESS has room for a host name, a port and a zero. */
enum { MAX_SHARDS = 256, MAX_ADDRESS = 264 };

/* Text is a string in the map. It is valid until the next call of map_refresh, and no zero follows it. */
typedef struct { const char *bytes; size_t length; } Text;

/* Answer names the replies that the agent has prepared, in the order of the file. */
typedef enum { ANSWER_SLOTS, ANSWER_SHARDS, ANSWER_NODES, ANSWER_INFO, ANSWER_COUNT } Answer;

/*
 * map_refresh reads the file if it has changed, and reports whether the map is recent. If the file is missing or
 * invalid, the previous map remains, and is not recent.
 */
bool map_refresh(const char *path, int shards);

/* map_epoch returns the epoch of a shard's primary, or 0 if it is unknown. */
uint64_t map_epoch(int shard);

/* map_count returns the number of a shard's addresses. It is 0 if the primary is unknown. */
int map_count(int shard);

/* map_address returns the HOST:PORT of a shard's primary for index 0, and those of its healthy replicas after that. */
Text map_address(int shard, int index);

/* map_reply sends ANSWER_SLOTS or ANSWER_SHARDS of a recent map. */
void map_reply(Context *ctx, Answer answer);

/* map_text returns ANSWER_NODES or ANSWER_INFO of a recent map. */
Text map_text(Answer answer);

#endif
