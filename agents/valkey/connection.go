package valkey

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"strconv"
	"strings"

	"github.com/gomodule/redigo/redis"
	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/shard/hosts"
)

// login is a way to log in to a server.
type login struct {
	user, password string
	tls            *tls.Config // nil for plain text
}

// connection sends commands to one server, and connects when necessary. It is safe for concurrent use.
type connection struct {
	network, address string
	logins           func() ([]login, error) // are tried in order
	// throughModule sends each command as an argument of CAIRN.DO, which the server answers even while it holds
	// clients.
	throughModule bool
	hosts         *hosts.Resolver // may be nil

	busy *semaphore.Weighted // guards the fields below
	conn redis.Conn          // nil before the first command, and after an error
	used login               // for conn
	// abandoned is closed when conn has received the reply to a command whose caller has left. It is nil if there is no
	// such command.
	abandoned <-chan struct{}
}

func connectLocally(socket, password string) *connection {
	c := connect(socket, func() ([]login, error) { return []login{{user: agentUser, password: password}}, nil })
	c.network = "unix"
	c.throughModule = true
	return c
}

func connect(address string, logins func() ([]login, error)) *connection {
	return &connection{network: "tcp", address: address, logins: logins, busy: semaphore.NewWeighted(1)}
}

// do sends a command. If an open connection turns out to be broken, do sends the command again on a new one, so the
// command must be idempotent.
func (c *connection) do(ctx context.Context, command string, args ...any) (any, error) {
	if c.throughModule {
		command, args = "CAIRN.DO", append([]any{command}, args...)
	}
	if err := c.busy.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer c.busy.Release(1)
	if err := c.awaitAbandoned(ctx); err != nil {
		return nil, err
	}
	for {
		wasOpen := c.conn != nil
		if !wasOpen {
			conn, used, err := c.dial(ctx)
			if err != nil {
				return nil, err
			}
			c.conn, c.used = conn, used
		}
		reply, err := c.exchange(ctx, command, args)
		if err == nil || isReply(err) || c.abandoned != nil {
			return reply, err
		}
		c.disconnect()
		if !wasOpen || ctx.Err() != nil {
			return nil, err
		}
	}
}

// exchange sends a command on conn, and returns its reply. A connection through the module stays open if ctx ends
// first. It could not be replaced while the module holds clients, because the module holds a login too. A Unix socket
// cannot break unnoticed, so the reply or an error arrives unless the server hangs.
func (c *connection) exchange(ctx context.Context, command string, args []any) (any, error) {
	if !c.throughModule {
		return redis.DoContext(c.conn, ctx, command, args...)
	}
	var reply any
	var err error
	conn, done := c.conn, make(chan struct{})
	go func() {
		defer close(done)
		reply, err = conn.Do(command, args...)
	}()
	select {
	case <-done:
		return reply, err
	case <-ctx.Done():
		c.abandoned = done
		return nil, ctx.Err()
	}
}

// awaitAbandoned returns when conn owes no reply, or with the error of ctx.
func (c *connection) awaitAbandoned(ctx context.Context) error {
	if c.abandoned == nil {
		return nil
	}
	select {
	case <-c.abandoned:
		c.abandoned = nil
	case <-ctx.Done():
	}
	return ctx.Err()
}

// dial opens a new connection, and logs in.
func (c *connection) dial(ctx context.Context) (redis.Conn, login, error) {
	logins, err := c.logins()
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		if c.hosts != nil {
			return c.hosts.Dial(ctx, address)
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}
	for _, l := range logins {
		var conn redis.Conn
		conn, err = redis.DialContext(ctx, c.network, c.address,
			redis.DialContextFunc(dial),
			redis.DialUsername(l.user),
			redis.DialPassword(l.password),
			redis.DialUseTLS(l.tls != nil),
			redis.DialTLSConfig(l.tls))
		if err == nil || isReply(err) {
			return conn, l, err
		}
	}
	return nil, login{}, err
}

// reconnect replaces the connection, and reports whether the server now expects TLS.
func (c *connection) reconnect(ctx context.Context) (usesTLS bool, err error) {
	if err := c.busy.Acquire(ctx, 1); err != nil {
		return false, err
	}
	defer c.busy.Release(1)
	c.disconnect()
	c.conn, c.used, err = c.dial(ctx)
	return c.used.tls != nil, err
}

// close waits for the command in progress, and closes the connection.
func (c *connection) close() {
	_ = c.busy.Acquire(context.Background(), 1) // it fails only if the context ends
	defer c.busy.Release(1)
	c.disconnect()
}

func (c *connection) disconnect() {
	if c.conn != nil {
		_ = c.conn.Close() // no caller waits for a reply
		c.conn = nil
		c.abandoned = nil
	}
}

// isReply reports whether an error is an answer of the server.
func isReply(err error) bool {
	_, ok := errors.AsType[redis.Error](err)
	return ok
}

// hasCode reports whether an error is an answer of the server that starts with a code, such as BUSY.
func hasCode(err error, code string) bool {
	reply, ok := errors.AsType[redis.Error](err)
	return ok && strings.HasPrefix(string(reply), code+" ")
}

// info has the fields of the command INFO.
type info map[string]string

func (c *connection) info(ctx context.Context, sections ...any) (info, error) {
	text, err := redis.String(c.do(ctx, "INFO", sections...))
	return parseInfo(text), err
}

// modulePrefix precedes the name of a module in the keys of an info.
const modulePrefix = "module:"

func parseInfo(text string) info {
	fields := make(info, strings.Count(text, "\n"))
	for line := range strings.Lines(text) {
		key, value, ok := strings.Cut(strings.TrimSpace(line), ":")
		if key == "module" { // there is one such line for each module
			key = modulePrefix + parsePairs(value)["name"]
		}
		if ok {
			fields[key] = value
		}
	}
	return fields
}

// number returns a field as a number, or 0 if it is missing or negative.
func (i info) number(key string) uint64 {
	n, _ := strconv.ParseUint(i[key], 10, 64)
	return n
}

func (i info) isPrimary() bool { return i["role"] == "master" }

func (i info) hasBacklog() bool { return i["repl_backlog_active"] == "1" }

// isStreaming reports whether the server is a replica that receives the log of its primary.
func (i info) isStreaming() bool { return i["master_link_status"] == "up" }

// primary returns the address from which a replica replicates.
func (i info) primary() string { return net.JoinHostPort(i["master_host"], i["master_port"]) }

// offset returns how much of the replication stream the server has applied. A replica that has lost its data in a
// failed transfer still reports its former offset in master_repl_offset, but not in slave_repl_offset.
func (i info) offset() uint64 {
	if i.isPrimary() {
		return i.number("master_repl_offset")
	}
	return i.number("slave_repl_offset")
}

// hasKeys reports whether the section keyspace lists a database.
func (i info) hasKeys() bool {
	for key, value := range i {
		if strings.HasPrefix(key, "db") && strings.HasPrefix(value, "keys=") {
			return true
		}
	}
	return false
}

// acked returns the offset that each replica has acknowledged, by its address. It omits the replicas that still receive
// all data, and those that have been silent for more than maxAckAge.
func (i info) acked() map[string]uint64 {
	all := map[string]uint64{}
	for _, replica := range i.replicas() {
		if replica["state"] == "online" && replica.number("lag") <= maxAckAge {
			all[net.JoinHostPort(replica["ip"], replica["port"])] = replica.number("offset")
		}
	}
	return all
}

// replicas returns the fields of each replica that is connected.
func (i info) replicas() (all []info) {
	for n := 0; i["slave"+strconv.Itoa(n)] != ""; n++ {
		all = append(all, parsePairs(i["slave"+strconv.Itoa(n)]))
	}
	return all
}
