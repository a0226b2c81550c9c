package valkey

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"path"
	"slices"
	"strings"
	"sync"
	"time"
)

// protocolVersion is the version of Redis whose protocol the port speaks. Valkey reports the same.
const protocolVersion = "7.2.4"

// session is the connection of a client to the sentinel.
type session struct {
	conn net.Conn
	// output has the encoded replies. A client that lets it fill up is disconnected, so nothing waits for a client.
	output chan []byte
	// isSeed reports whether the group speaks the cluster protocol (see seed.go). A new agent learns that late.
	isSeed func() bool

	mu            sync.Mutex
	version       int // of the protocol
	subscriptions []subscription
}

type subscription struct {
	name      string
	isPattern bool
}

func (s subscription) matches(channel string) bool {
	if !s.isPattern {
		return s.name == channel
	}
	matches, _ := path.Match(strings.ReplaceAll(s.name, "[-", `[\-`), channel) // Go would reject [-+]sdown
	return matches
}

// bufferedConn is a connection whose first bytes have been read into a buffer.
type bufferedConn struct {
	net.Conn
	buffered io.Reader
}

func (c bufferedConn) Read(p []byte) (int, error) { return c.buffered.Read(p) }

// serve answers a client until it disconnects. The port accepts both TLS and plain text, because clients differ in
// whether their setting for the servers also applies to Sentinel.
func (s *sentinel) serve(ctx context.Context, raw net.Conn) {
	defer raw.Close()
	defer context.AfterFunc(ctx, func() { _ = raw.Close() })()
	conn, reader := raw, bufio.NewReader(raw)
	const tlsHandshake = 0x16
	if first, err := reader.Peek(1); err != nil {
		return
	} else if certificate := s.machine.certificate.Load(); first[0] == tlsHandshake && certificate != nil {
		conn = tls.Server(bufferedConn{raw, reader}, &tls.Config{Certificates: []tls.Certificate{certificate.pair}})
		reader = bufio.NewReader(conn)
	}
	c := &session{conn: raw, output: make(chan []byte, maxPendingReplies), version: 2}
	c.isSeed = func() bool { return s.machine.settings.Load().Cluster }
	var writer sync.WaitGroup
	writer.Go(func() {
		for reply := range c.output {
			_ = raw.SetWriteDeadline(time.Now().Add(writeTimeout)) // the write then fails too
			if _, err := conn.Write(reply); err != nil {
				_ = raw.Close() // ends the reader
			}
		}
	})
	defer writer.Wait()
	defer close(c.output)
	defer s.register(c)()
	for {
		command, err := readCommand(reader)
		switch {
		case errors.Is(err, errProtocol):
			c.send(err)
			return
		case err != nil:
			return
		case len(command) == 0:
		case strings.EqualFold(command[0], "quit"):
			c.send(status("OK"))
			return
		case strings.EqualFold(command[0], "sentinel"):
			c.send(s.answer(ctx, command[1:]))
		case strings.EqualFold(command[0], "cluster") && c.isSeed():
			c.send(s.machine.slotMap.answerCluster(command[1:]))
		default:
			c.handle(strings.ToLower(command[0]), command[1:])
		}
	}
}

func (s *sentinel) register(c *session) (unregister func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sessions[c] = true
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.sessions, c)
	}
}

// handle answers the commands that concern the connection. It accepts every password, because the answers reveal only
// addresses, and clients that had a password for Sentinel must keep working.
func (c *session) handle(command string, args []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch command {
	case "auth", "client", "select", "readonly", "readwrite":
		c.sendLocked(status("OK"))
	case "hello":
		c.hello(args)
	case "ping":
		if c.version == 2 && len(c.subscriptions) > 0 {
			c.sendLocked([]any{"pong", strings.Join(args, "")})
		} else if len(args) > 0 {
			c.sendLocked(args[0])
		} else {
			c.sendLocked(status("PONG"))
		}
	case "info":
		if c.isSeed() {
			c.sendLocked(seedInfo)
		} else {
			c.sendLocked("# Server\r\nserver_name:cairn-valkey\r\nserver_mode:sentinel\r\nredis_mode:sentinel\r\n")
		}
	case "role":
		c.sendLocked([]any{"sentinel", []any{}})
	case "subscribe", "psubscribe":
		c.subscribe(command, args)
	case "unsubscribe", "punsubscribe":
		c.unsubscribe(command, args)
	default:
		c.sendLocked(fmt.Errorf("ERR unknown command '%s': this port only tells clients where the primary is", command))
	}
}

func (c *session) hello(args []string) {
	switch {
	case len(args) == 0:
	case args[0] == "2":
		c.version = 2
	case args[0] == "3":
		c.version = 3
	default:
		c.sendLocked(errors.New("NOPROTO unsupported protocol version"))
		return
	}
	mode := "sentinel"
	if c.isSeed() {
		mode = "cluster"
	}
	c.sendLocked(mapping{"server", "redis", "version", protocolVersion, "proto", c.version, "id", 1, "mode", mode,
		"modules", []any{}})
}

func (c *session) subscribe(command string, names []string) {
	if len(names) == 0 || len(c.subscriptions)+len(names) > maxArguments {
		c.sendLocked(fmt.Errorf("ERR wrong number of arguments for '%s' command", command))
		return
	}
	for _, name := range names {
		if s := (subscription{name, command == "psubscribe"}); !slices.Contains(c.subscriptions, s) {
			c.subscriptions = append(c.subscriptions, s)
		}
		c.sendLocked(push{command, name, len(c.subscriptions)})
	}
}

// unsubscribe ends the named subscriptions, or all of the command's kind.
func (c *session) unsubscribe(command string, names []string) {
	isPattern := command == "punsubscribe"
	if len(names) == 0 {
		for _, s := range c.subscriptions {
			if s.isPattern == isPattern {
				names = append(names, s.name)
			}
		}
	}
	if len(names) == 0 {
		c.sendLocked(push{command, nil, len(c.subscriptions)})
	}
	for _, name := range names {
		ended := subscription{name, isPattern}
		c.subscriptions = slices.DeleteFunc(c.subscriptions, func(s subscription) bool { return s == ended })
		c.sendLocked(push{command, name, len(c.subscriptions)})
	}
}

// deliver sends a message for each subscription that matches the channel. It does not block.
func (c *session) deliver(channel, message string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.subscriptions {
		if s.matches(channel) && s.isPattern {
			c.sendLocked(push{"pmessage", s.name, channel, message})
		} else if s.matches(channel) {
			c.sendLocked(push{"message", channel, message})
		}
	}
}

func (c *session) hears(channel string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.ContainsFunc(c.subscriptions, func(s subscription) bool { return s.matches(channel) })
}

func (c *session) send(reply any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sendLocked(reply)
}

func (c *session) sendLocked(reply any) {
	select {
	case c.output <- appendReply(nil, c.version, reply):
	default:
		_ = c.conn.Close() // the client reconnects, and asks again
	}
}
