/*
 * The map is a sequence of RESP3 values. The agent has rendered each reply, so this file only checks the values, and
 * passes them on. It reads the file only when a client needs it, so an idle server pays nothing.
 */
#include "map.h"

#include "cairn_lease.h"

enum {
	HEADER_BYTES = 2 * (1 + 19 + 2), /* two integers of 19 digits */
	MAX_FILE_BYTES = 16 << 20,       /* 256 shards with seven copies and the longest names take 4 MB */
	MAX_DEPTH = 8,                   /* the reply of CLUSTER SHARDS has five levels */
	MAX_ADDRESSES = 8,               /* further replicas are not needed as targets */
};

/* Reader is a position in a buffer. After an error, at is NULL, and each read fails. */
typedef struct { const char *at, *end; } Reader;

typedef struct {
	uint64_t epoch;
	int count;
	Text addresses[MAX_ADDRESSES];
} Route;

typedef struct {
	uint64_t version;
	Route routes[MAX_SHARDS];
	Reader answers[ANSWER_COUNT];
	char bytes[]; /* the file */
} Map;

static Map *map; /* NULL until a valid file has been read */

/* read_line reads a line that has a type and a number which is not negative, such as "*3". */
static uint64_t read_line(Reader *r, char type)
{
	uint64_t number = 0;
	int digits = 0;

	if (r->at == NULL || r->at == r->end || *r->at != type) {
		r->at = NULL;
		return 0;
	}
	for (r->at++; r->at < r->end && *r->at >= '0' && *r->at <= '9'; r->at++) {
		number = number * 10 + (*r->at - '0');
		digits++;
	}
	if (digits == 0 || digits > 19 || r->end - r->at < 2 || memcmp(r->at, "\r\n", 2) != 0) {
		r->at = NULL;
		return 0;
	}
	r->at += 2;
	return number;
}

static Text read_text(Reader *r)
{
	uint64_t length = read_line(r, '$');

	if (r->at == NULL || length + 2 > (uint64_t) (r->end - r->at)) {
		r->at = NULL;
		return (Text) {"", 0};
	}
	Text text = {r->at, length};
	r->at += length + 2;
	return text;
}

/* read_value reads an integer, a string, a list or a map. Unless ctx is NULL, it also sends the value to the client. */
static void read_value(Reader *r, Context *ctx, int depth)
{
	char type = r->at == NULL || r->at == r->end || depth > MAX_DEPTH ? 0 : *r->at;

	if (type == ':') {
		uint64_t number = read_line(r, type);

		if (ctx != NULL)
			ReplyWithLongLong(ctx, number);
	} else if (type == '$') {
		Text text = read_text(r);

		if (ctx != NULL)
			ReplyWithStringBuffer(ctx, text.bytes, text.length);
	} else if (type == '*' || type == '%') {
		uint64_t count = read_line(r, type);

		if (ctx != NULL)
			(type == '*' ? ReplyWithArray : ReplyWithMap)(ctx, count);
		for (uint64_t i = 0; i < count && r->at != NULL; i++) {
			read_value(r, ctx, depth + 1);
			if (type == '%')
				read_value(r, ctx, depth + 1);
		}
	} else {
		r->at = NULL;
	}
}

static void read_route(Reader *r, Route *route)
{
	uint64_t count = read_line(r, '*');

	route->epoch = read_line(r, ':');
	for (uint64_t i = 1; i < count && r->at != NULL; i++) {
		Text address = read_text(r);

		if (address.length >= MAX_ADDRESS)
			r->at = NULL;
		else if (route->count < MAX_ADDRESSES)
			route->addresses[route->count++] = address;
	}
}

/* parse fills a map from its bytes, and reports whether they are valid. */
static bool parse(Map *next, size_t size, int shards)
{
	Reader r = {next->bytes, next->bytes + size};

	read_line(&r, ':');
	next->version = read_line(&r, ':');
	if (read_line(&r, '*') != (uint64_t) shards)
		return false;
	for (int shard = 0; shard < shards; shard++)
		read_route(&r, &next->routes[shard]);
	for (int answer = 0; answer < ANSWER_COUNT; answer++) {
		next->answers[answer] = r;
		if (answer < ANSWER_NODES)
			read_value(&r, NULL, 0);
		else
			read_text(&r);
	}
	return r.at == r.end;
}

/* load replaces the map if the file is valid, and reports whether it is. */
static bool load(int fd, int shards)
{
	struct stat file;

	if (fstat(fd, &file) != 0 || file.st_size > MAX_FILE_BYTES)
		return false;
	Map *next = allocate(sizeof(Map) + file.st_size, 1);
	if (pread(fd, next->bytes, file.st_size, 0) != file.st_size || !parse(next, file.st_size, shards)) {
		free(next);
		return false;
	}
	free(map);
	map = next;
	return true;
}

bool map_refresh(const char *path, int shards)
{
	char header[HEADER_BYTES];
	int fd = open(path, O_RDONLY | O_CLOEXEC);

	if (fd < 0)
		return false;
	Reader r = {pread(fd, header, sizeof header, 0) == sizeof header ? header : NULL, header + sizeof header};
	uint64_t expiry = read_line(&r, ':');
	uint64_t version = read_line(&r, ':');
	bool is_valid = r.at != NULL && ((map != NULL && map->version == version) || load(fd, shards));
	close(fd);
	return is_valid && cairn_lease_now() < expiry;
}

uint64_t map_epoch(int shard)
{
	return map == NULL ? 0 : map->routes[shard].epoch;
}

int map_count(int shard)
{
	return map == NULL ? 0 : map->routes[shard].count;
}

Text map_address(int shard, int index)
{
	return map->routes[shard].addresses[index];
}

void map_reply(Context *ctx, Answer answer)
{
	Reader r = map->answers[answer];

	read_value(&r, ctx, 0);
}

Text map_text(Answer answer)
{
	Reader r = map->answers[answer];

	return read_text(&r);
}
