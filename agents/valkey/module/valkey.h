/* The part of Valkey's module API that the module uses. The server resolves the functions by name. */
#ifndef VALKEY_H
#define VALKEY_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

typedef struct Context Context;
typedef struct String String;
typedef struct Reply Reply;
typedef struct Command Command;
typedef struct Info Info;
typedef struct Dict Dict;
typedef struct { uint64_t id, version; } Event;
typedef struct { uint64_t version, flags, id; char address[46]; uint16_t port, db; } Client;
typedef int (*Handler)(Context *, String **, int);
typedef void (*Listener)(Context *, Event, uint64_t, void *);

enum { OK = 0, FAILED = 1 };
enum { API_VERSION = 1 };
enum { FLAG_SCRIPT = 1 << 0, FLAG_MULTI = 1 << 1, FLAG_PRIMARY = 1 << 2 };
enum { FLAG_LOADING = 1 << 13, FLAG_LINK_DOWN = 1 << 14 };
/* The flags of a Client. Those from CLIENT_READONLY on need Valkey 9.1. */
enum {
	CLIENT_SUBSCRIBED = 1 << 1,
	CLIENT_MULTI = 1 << 5,
	CLIENT_READONLY = 1 << 6,
	CLIENT_PRIMARY = 1 << 7,
	CLIENT_AUTHENTICATED = 1 << 11,
};
enum { REPLY_ERROR = 1, REPLY_ARRAY = 3 };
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
	X(int, GetServerVersion, (void)) \
	X(void, Log, (Context *, const char *, const char *, ...)) \
	X(void, Free, (void *)) \
	\
	X(unsigned long long, GetClientId, (Context *)) \
	X(int, GetClientInfoById, (void *, uint64_t)) \
	X(String *, GetClientUserNameById, (Context *, uint64_t)) \
	X(int, DeauthenticateAndCloseClient, (Context *, uint64_t)) \
	X(Info *, GetServerInfo, (Context *, const char *)) \
	X(long long, ServerInfoGetFieldSigned, (Info *, const char *, int *)) \
	X(void, FreeServerInfo, (Context *, Info *)) \
	\
	X(unsigned long long, CommandFilterGetClientId, (Command *)) \
	X(int, CommandFilterArgsCount, (Command *)) \
	X(String *, CommandFilterArgGet, (Command *, int)) \
	X(int, CommandFilterArgReplace, (Command *, int, String *)) \
	X(int, CommandFilterArgInsert, (Command *, int, String *)) \
	X(int, CommandFilterArgDelete, (Command *, int)) \
	X(int *, GetCommandKeys, (Context *, String **, int, int *)) \
	X(unsigned, ClusterKeySlot, (String *)) \
	\
	X(String *, CreateString, (Context *, const char *, size_t)) \
	X(const char *, StringPtrLen, (const String *, size_t *)) \
	X(int, StringToULongLong, (const String *, unsigned long long *)) \
	X(void, FreeString, (Context *, String *)) \
	X(Dict *, CreateDict, (Context *)) \
	X(int, DictSetC, (Dict *, void *, size_t, void *)) \
	X(void *, DictGetC, (Dict *, void *, size_t, int *)) \
	X(int, DictDelC, (Dict *, void *, size_t, void *)) \
	\
	X(Reply *, Call, (Context *, const char *, const char *, ...)) \
	X(int, CallReplyType, (Reply *)) \
	X(size_t, CallReplyLength, (Reply *)) \
	X(long long, CallReplyInteger, (Reply *)) \
	X(const char *, CallReplyStringPtr, (Reply *, size_t *)) \
	X(Reply *, CallReplyArrayElement, (Reply *, size_t)) \
	X(void, FreeCallReply, (Reply *)) \
	\
	X(int, ReplyWithCallReply, (Context *, Reply *)) \
	X(int, ReplyWithSimpleString, (Context *, const char *)) \
	X(int, ReplyWithCString, (Context *, const char *)) \
	X(int, ReplyWithStringBuffer, (Context *, const char *, size_t)) \
	X(int, ReplyWithVerbatimString, (Context *, const char *, size_t)) \
	X(int, ReplyWithLongLong, (Context *, long long)) \
	X(int, ReplyWithError, (Context *, const char *)) \
	X(int, ReplyWithArray, (Context *, long)) \
	X(int, ReplyWithMap, (Context *, long)) \
	X(int, WrongArity, (Context *))

#define DECLARE(result, name, parameters) extern __attribute__((visibility("hidden"))) result (*name) parameters;
API(DECLARE)

/* self is the context for the module's work outside its commands. */
extern __attribute__((visibility("hidden"))) Context *self;

/* RUN runs a command with the arguments of Call, and ignores its reply. */
#define RUN(...) run(Call(self, __VA_ARGS__))

static inline void run(Reply *reply)
{
	if (reply != NULL)
		FreeCallReply(reply);
}

/* allocate returns zeroed memory, with a further element that can end a text. Like the server, it aborts on failure. */
static inline void *allocate(size_t count, size_t size)
{
	void *memory = calloc(count + 1, size);

	if (memory == NULL)
		abort();
	return memory;
}

/* text_of returns the bytes of a string, which a zero follows. */
static inline const char *text_of(String *string)
{
	return StringPtrLen(string, NULL);
}

/* has_word reports whether an argument of a command is a word, in any case. */
static inline bool has_word(Command *command, int position, const char *word)
{
	String *argument = CommandFilterArgGet(command, position);

	return argument != NULL && strcasecmp(text_of(argument), word) == 0;
}

/* rename_command gives a command another name, and keeps its arguments. */
static inline void rename_command(Command *command, const char *name)
{
	CommandFilterArgReplace(command, 0, CreateString(NULL, name, strlen(name)));
}

/* forward sends the reply of Call to the client, and frees it. */
static inline int forward(Context *ctx, Reply *reply)
{
	if (reply == NULL)
		return ReplyWithError(ctx, "ERR the command has no reply");
	ReplyWithCallReply(ctx, reply);
	FreeCallReply(reply);
	return OK;
}

#endif
