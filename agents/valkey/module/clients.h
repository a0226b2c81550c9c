/* Inspects and closes the connections of applications. */
#ifndef CLIENTS_H
#define CLIENTS_H

#include "valkey.h"

/* is_user_of_agents reports whether a user is "cairn", or starts with "cairn-". */
bool is_user_of_agents(String *user);

/* is_application reports whether a client is a connection with an application's user. The primary has no user. */
bool is_application(uint64_t client);

/* is_agent reports whether a client is a connection of an agent or a replica. */
bool is_agent(uint64_t client);

/* is_monitoring reports whether an application may send a command to any server, to log in and to inspect it. */
bool is_monitoring(Command *command);

/* survives_switchover reports whether a line of CLIENT LIST has a client that a detached replica can answer. */
bool survives_switchover(const char *line);

/* disconnect_applications closes the connections of applications, except those that is_spared names. It may be NULL. */
void disconnect_applications(bool (*is_spared)(const char *line));

/* disconnect_application closes one connection. It does nothing to other clients than applications. */
void disconnect_application(uint64_t client);

/* has_unparsed_input reports whether the server has received bytes from a client that it has not parsed yet. */
bool has_unparsed_input(uint64_t client);

/* watch_held_clients is called before a pause ends. It later closes the connections that do not resume. */
void watch_held_clients(void);

#endif
