/*
 * The table of commands, which the server itself supplies. So it covers future versions and other modules.
 *
 * The filter runs before the server has looked a command up, and GetCommandKeys costs more than a whole GET. So this
 * file finds most keys itself. GetCommandKeys also misses the keys of MSETEX in Valkey 9.1.0.
 */
#include "keys.h"

/* TABLE_SIZE is a power of two, with room for four times the commands of Valkey and its usual modules. */
enum { TABLE_SIZE = 2048 };

/* The fields of an entry in the reply of COMMAND. */
enum { FIELD_NAME, FIELD_ARITY, FIELD_FLAGS, FIELD_FIRST, FIELD_LAST, FIELD_STEP };
enum { FIELD_KEY_SPECS = 8, FIELD_SUBCOMMANDS };

/* amendments has what COMMAND does not tell. */
static const struct {
	const char *name;
	Kind kind;
	bool needs_primary;
	bool is_unchecked; /* its arguments may belong to any shard */
	const char *error;
} amendments[] = {
	{"asking", KIND_ASKING},
	{"cluster", KIND_CLUSTER},
	{"clusterscan", .is_unchecked = true},
	{"discard", KIND_DISCARD},
	{"eval", KIND_SCRIPT, .needs_primary = true},
	{"eval_ro", KIND_SCRIPT},
	{"evalsha", KIND_SCRIPT, .needs_primary = true},
	{"evalsha_ro", KIND_SCRIPT},
	{"exec", KIND_EXEC},
	{"fcall", KIND_SCRIPT, .needs_primary = true},
	{"fcall_ro", KIND_SCRIPT},
	{"info", KIND_INFO},
	{"multi", KIND_MULTI},
	{"ping", KIND_PING},
	{"publish", .error = "-ERR PUBLISH would reach only the subscribers of this shard: use SPUBLISH and SSUBSCRIBE"},
	{"quit", KIND_QUIT},
	{"reset", KIND_RESET},
	{"sort", KIND_SORT, .needs_primary = true},
	{"sort_ro", KIND_SORT},
	{"spublish", .needs_primary = true}, /* a replica would not pass the message on */
	{"ssubscribe", KIND_SSUBSCRIBE},
	{"sunsubscribe", .is_unchecked = true},
	{"xread", KIND_XREAD},
	{"xreadgroup", KIND_XREAD},
};

/* unknown stands for a command that the table lacks, such as one of a module that was loaded later. */
static const Spec unknown = {.arity = -1, .has_movable_keys = true, .needs_primary = true};

/* invalid stands for a name with a zero byte. By chance, the server may take that for the name before the zero. */
static const Spec invalid = {.arity = -1, .error = "-ERR unknown command"};

/* table is a hash table with linear probing. At least half of its entries are NULL. */
static Spec *table[TABLE_SIZE];

static inline char lower(char c)
{
	return c >= 'A' && c <= 'Z' ? c + ('a' - 'A') : c;
}

static inline bool has_name(const Spec *spec, const char *name, size_t length)
{
	if (spec->length != length)
		return false;
	for (size_t i = 0; i < length; i++)
		if (name[i] != spec->name[i] && lower(name[i]) != spec->name[i])
			return false;
	return true;
}

/* find_entry returns the entry of the table for a name, which is NULL if the table lacks that name. */
static inline Spec **find_entry(const char *name, size_t length)
{
	if (length == 0)
		name = " ";
	/* Three letters and the length tell most names apart. */
	size_t last = length == 0 ? 0 : length - 1;
	size_t hash = (name[0] & 31) * 67 + (name[last / 2] & 31) * 449 + (name[last] & 31) * 13 + length * 811;

	while (table[hash % TABLE_SIZE] != NULL && !has_name(table[hash % TABLE_SIZE], name, length))
		hash++;
	return &table[hash % TABLE_SIZE];
}

static bool has_text(Reply *reply, const char *text)
{
	size_t length = 0;
	const char *bytes = reply == NULL ? NULL : CallReplyStringPtr(reply, &length);

	return bytes != NULL && length == strlen(text) && memcmp(bytes, text, length) == 0;
}

/* find_value returns the value of a key in a list of keys and values, or NULL. The list may be NULL. */
static Reply *find_value(Reply *pairs, const char *key)
{
	for (size_t i = 0; pairs != NULL && i + 1 < CallReplyLength(pairs); i += 2)
		if (has_text(CallReplyArrayElement(pairs, i), key))
			return CallReplyArrayElement(pairs, i + 1);
	return NULL;
}

static bool has_flag(Reply *entry, const char *flag)
{
	Reply *flags = CallReplyArrayElement(entry, FIELD_FLAGS);

	for (size_t i = 0; i < CallReplyLength(flags); i++)
		if (has_text(CallReplyArrayElement(flags, i), flag))
			return true;
	return false;
}

/* read_counted_keys reports whether all keys of a command are at fixed positions or follow a count, which it stores. */
static bool read_counted_keys(Spec *spec, Reply *key_specs)
{
	size_t count = CallReplyLength(key_specs);

	for (size_t i = 0; i < count && count == (spec->first > 0 ? 2 : 1); i++) {
		Reply *begin = find_value(CallReplyArrayElement(key_specs, i), "begin_search");
		Reply *keys = find_value(CallReplyArrayElement(key_specs, i), "find_keys");

		if (!has_text(find_value(begin, "type"), "index") || !has_text(find_value(keys, "type"), "keynum"))
			continue;
		int start = CallReplyInteger(find_value(find_value(begin, "spec"), "index"));
		Reply *layout = find_value(keys, "spec");
		spec->count_at = start + CallReplyInteger(find_value(layout, "keynumidx"));
		spec->counted_first = start + CallReplyInteger(find_value(layout, "firstkey"));
		spec->counted_step = CallReplyInteger(find_value(layout, "keystep"));
		return spec->count_at > 0 && spec->counted_step > 0;
	}
	return false;
}

/* read_spec converts an entry of COMMAND. It omits the first skipped bytes of the name, which are "CONTAINER|". */
static void read_spec(Spec *spec, Reply *entry, size_t skipped)
{
	size_t length;
	const char *name = CallReplyStringPtr(CallReplyArrayElement(entry, FIELD_NAME), &length);
	Reply *subcommands = CallReplyArrayElement(entry, FIELD_SUBCOMMANDS);

	spec->length = length - skipped;
	spec->name = allocate(spec->length, 1);
	for (size_t i = 0; i < spec->length; i++)
		spec->name[i] = lower(name[skipped + i]);
	spec->arity = CallReplyInteger(CallReplyArrayElement(entry, FIELD_ARITY));
	spec->first = CallReplyInteger(CallReplyArrayElement(entry, FIELD_FIRST));
	spec->last = CallReplyInteger(CallReplyArrayElement(entry, FIELD_LAST));
	spec->step = CallReplyInteger(CallReplyArrayElement(entry, FIELD_STEP));
	if (has_flag(entry, "movablekeys"))
		spec->has_movable_keys = !read_counted_keys(spec, CallReplyArrayElement(entry, FIELD_KEY_SPECS));
	spec->has_movable_keys |= spec->first > 0 && spec->step <= 0;
	spec->needs_primary = has_flag(entry, "write");
	spec->subcommand_count = CallReplyLength(subcommands);
	spec->subcommands = allocate(spec->subcommand_count, sizeof(Spec));
	for (size_t i = 0; i < spec->subcommand_count; i++)
		read_spec(&spec->subcommands[i], CallReplyArrayElement(subcommands, i), length + strlen("|"));
}

static void amend_table(void)
{
	for (size_t i = 0; i < sizeof amendments / sizeof *amendments; i++) {
		Spec *spec = *find_entry(amendments[i].name, strlen(amendments[i].name));

		if (spec == NULL)
			continue;
		spec->kind = amendments[i].kind;
		spec->error = amendments[i].error;
		spec->needs_primary |= amendments[i].needs_primary;
		if (amendments[i].is_unchecked) {
			spec->first = 0;
			spec->has_movable_keys = false;
		}
		for (size_t j = 0; j < spec->subcommand_count; j++)
			spec->subcommands[j].kind = spec->kind;
	}
}

bool keys_learn_commands(Context *ctx)
{
	Reply *all = Call(ctx, "COMMAND", "");

	if (all == NULL)
		return false;
	size_t count = CallReplyType(all) == REPLY_ARRAY ? CallReplyLength(all) : 0;
	bool fits = count > 0 && count <= TABLE_SIZE / 2;
	for (size_t i = 0; fits && i < count; i++) {
		Spec *spec = allocate(1, sizeof *spec);

		read_spec(spec, CallReplyArrayElement(all, i), 0);
		*find_entry(spec->name, spec->length) = spec;
	}
	FreeCallReply(all);
	amend_table();
	return fits;
}

/* find_subcommand returns the container itself if the server will refuse the subcommand as unknown. */
static const Spec *find_subcommand(const Spec *container, Command *command)
{
	for (size_t i = 0; i < container->subcommand_count; i++)
		if (has_word(command, 1, container->subcommands[i].name))
			return &container->subcommands[i];
	return container;
}

/* add_key returns the slot of a command, given that of its earlier keys. */
static inline int add_key(int slot, String *key)
{
	int next = ClusterKeySlot(key);

	return slot == NO_KEYS || slot == next ? next : CROSS_SLOT;
}

/* add_keys is add_key for the arguments from first to last that the command has. */
static inline int add_keys(int slot, Command *command, int argc, int first, int last, int step)
{
	for (int i = first; i <= last && i < argc; i += step)
		slot = add_key(slot, CommandFilterArgGet(command, i));
	return slot;
}

/* add_counted_keys adds no key if the count is invalid, because the server refuses the command. */
static int add_counted_keys(int slot, Command *command, int argc, const Spec *spec)
{
	unsigned long long count;

	if (spec->count_at >= argc || StringToULongLong(CommandFilterArgGet(command, spec->count_at), &count) != OK ||
	    count > (unsigned) argc)
		return slot;
	int last = spec->counted_first + ((int) count - 1) * spec->counted_step;
	return add_keys(slot, command, argc, spec->counted_first, last, spec->counted_step);
}

/* find_streams returns the position of the word STREAMS in XREAD or XREADGROUP, or 0 after an unknown option. */
static int find_streams(Command *command)
{
	for (int i = 1;; i++) {
		if (has_word(command, i, "streams"))
			return i;
		if (has_word(command, i, "block") || has_word(command, i, "count"))
			i += 1;
		else if (has_word(command, i, "group"))
			i += 2;
		else if (!has_word(command, i, "noack"))
			return 0;
	}
}

/* next_sort_option returns the position of the option of SORT that follows the one at i. */
static int next_sort_option(Command *command, int i)
{
	if (has_word(command, i, "limit"))
		return i + 3;
	return has_word(command, i, "store") || has_word(command, i, "by") || has_word(command, i, "get") ? i + 2 : i + 1;
}

/* slot_of_sort does not rely on GetCommandKeys, which takes a destination named "by" for an option. */
static int slot_of_sort(Command *command, int argc)
{
	int slot = add_key(NO_KEYS, CommandFilterArgGet(command, 1));

	for (int i = 2; i + 1 < argc; i = next_sort_option(command, i))
		if (has_word(command, i, "store"))
			slot = add_key(slot, CommandFilterArgGet(command, i + 1));
	return slot;
}

static int slot_of_movable_keys(Command *command, int argc, const Spec *spec)
{
	if (spec->kind == KIND_SORT)
		return slot_of_sort(command, argc);
	int streams = spec->kind == KIND_XREAD ? find_streams(command) : 0;

	if (streams > 0) /* the keys precede as many IDs */
		return add_keys(NO_KEYS, command, argc, streams + 1, streams + (argc - 1 - streams) / 2, 1);
	String **argv = allocate(argc, sizeof *argv);
	int slot = NO_KEYS;
	int count = 0;

	for (int i = 0; i < argc; i++)
		argv[i] = CommandFilterArgGet(command, i);
	int *positions = GetCommandKeys(NULL, argv, argc, &count);
	for (int i = 0; positions != NULL && i < count; i++)
		slot = add_key(slot, argv[positions[i]]);
	Free(positions);
	free(argv);
	return slot;
}

const Spec *keys_inspect(Command *command, const char *name, size_t length, int *slot)
{
	int argc = CommandFilterArgsCount(command);
	const Spec *spec = *find_entry(name, length);

	if (spec == NULL)
		spec = memchr(name, 0, length) == NULL ? &unknown : &invalid;
	else if (spec->subcommand_count > 0)
		spec = find_subcommand(spec, command);
	if (spec->arity > 0 ? argc != spec->arity : argc < -spec->arity)
		return NULL;
	*slot = NO_KEYS;
	if (spec->has_movable_keys) {
		*slot = slot_of_movable_keys(command, argc, spec);
		return spec;
	}
	if (spec->first > 0)
		*slot = add_keys(*slot, command, argc, spec->first, spec->last + (spec->last < 0 ? argc : 0), spec->step);
	if (spec->count_at > 0)
		*slot = add_counted_keys(*slot, command, argc, spec);
	return spec;
}

/* stays_in_slot reports whether each key that a pattern of SORT can name has a slot. */
static bool stays_in_slot(String *pattern, int slot)
{
	size_t length;
	const char *text = StringPtrLen(pattern, &length);
	size_t fixed = strcspn(text, "*?[\\"); /* the bytes before the first wildcard */

	if (fixed < length) {
		const char *open = memchr(text, '{', fixed);
		const char *close = open == NULL ? NULL : memchr(open, '}', text + fixed - open);

		if (close == NULL || close == open + 1)
			return false;
	}
	return (int) ClusterKeySlot(pattern) == slot;
}

const char *keys_check_sort(Command *command, int slot)
{
	int argc = CommandFilterArgsCount(command);

	for (int i = 2; i + 1 < argc; i = next_sort_option(command, i)) {
		String *pattern = CommandFilterArgGet(command, i + 1);

		if (has_word(command, i, "by") && strchr(text_of(pattern), '*') != NULL && !stays_in_slot(pattern, slot))
			return "-ERR BY option of SORT denied in Cluster mode when keys formed by the pattern may be in "
			       "different slots.";
		if (has_word(command, i, "get") && strcmp(text_of(pattern), "#") != 0 && !stays_in_slot(pattern, slot))
			return "-ERR GET option of SORT denied in Cluster mode when keys formed by the pattern may be in "
			       "different slots.";
	}
	return NULL;
}
