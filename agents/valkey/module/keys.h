/* Finds the slot of a command's keys. */
#ifndef KEYS_H
#define KEYS_H

#include "valkey.h"

/* SLOTS is the number of slots. The negative values stand for the slot of a command that has none, or several. */
enum { SLOTS = 16384, NO_KEYS = -1, CROSS_SLOT = -2 };

/* Kind names the commands that need more than the check of their keys. */
typedef enum {
	KIND_PLAIN,
	KIND_SCRIPT,
	KIND_MULTI,
	KIND_EXEC,
	KIND_DISCARD,
	KIND_RESET,
	KIND_QUIT,
	KIND_ASKING,
	KIND_CLUSTER,
	KIND_INFO,
	KIND_PING,
	KIND_SORT,
	KIND_SSUBSCRIBE,
	KIND_XREAD,
} Kind;

/* Spec describes a command or a subcommand. */
typedef struct Spec {
	char *name; /* in lower case; of a subcommand, only its own word */
	size_t length;
	Kind kind;
	int arity;             /* the number of words, with the name; -n stands for at least n */
	int first, last, step; /* the positions of the keys; first is 0 without keys, and a negative last counts back */
	/* Further keys may follow a count, as in EVAL. count_at is the position of that count, or 0. */
	int count_at, counted_first, counted_step;
	bool has_movable_keys; /* only the server can find them */
	bool needs_primary;
	const char *error; /* with which a command without keys is always refused, or NULL */
	struct Spec *subcommands;
	size_t subcommand_count;
} Spec;

/* keys_learn_commands reads the server's table of commands, and reports whether it has succeeded. Call it once. */
bool keys_learn_commands(Context *ctx);

/*
 * keys_inspect returns the spec of a command with the given name, and stores the slot of its keys. It returns NULL if
 * the server will refuse the command because of its number of arguments.
 */
const Spec *keys_inspect(Command *command, const char *name, size_t length, int *slot);

/* keys_check_sort returns the error for a SORT whose patterns may name keys outside its slot, or NULL. */
const char *keys_check_sort(Command *command, int slot);

#endif
