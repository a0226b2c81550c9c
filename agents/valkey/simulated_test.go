package valkey

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/hosts"
	"github.com/cairndb/cairn/shard/supervisor"
)

// simulated is a real driver on real files, whose server is simulated. That server has no data. It keeps the fields of
// INFO, and records the commands that change something. The tests with the tag servers use Valkey itself.
type simulated struct {
	*testing.T
	*driver
	address string   // at which other agents reach the server
	kept    []string // the content of each snapshot that was set aside

	mu           sync.Mutex // guards the fields below
	fields       info
	parameters   map[string]string
	users        map[string]string
	announcement string
	commands     []string
	reported     []string          // the kind and the progress of each call of Server.Report
	refused      string            // commands with this prefix fail
	hooks        map[string]func() // run, with mu held, before the commands with a prefix
}

func newSimulated(t *testing.T, parameters map[string]string) *simulated {
	dir, err := os.MkdirTemp("", "vk") // t.TempDir is too long for Unix sockets
	s := &simulated{T: t, parameters: map[string]string{"appendonly": "no"}, hooks: map[string]func(){}}
	s.must(err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	s.users = map[string]string{agentUser: "on"}
	s.fields = parseInfo("role:slave\nmaster_host:127.0.0.1\nmaster_port:0\nmaster_replid:fresh\nloading:0\n" +
		"aof_enabled:0\naof_rewrite_in_progress:0\naof_rewrite_scheduled:0\naof_last_bgrewrite_status:ok\n" +
		"aof_last_write_status:ok\nrdb_bgsave_in_progress:0\nrdb_last_bgsave_status:ok\nrdb_changes_since_last_save:0")
	s.listen("unix", filepath.Join(dir, socketFile))
	s.address = s.listen("tcp", "127.0.0.1:0")
	s.driver = &driver{machine: &machine{hosts: hosts.Open("" /* dir */), slotMap: newSlotMap("" /* path */)}}
	s.server = supervisor.Server{Dir: dir, DataDir: t.TempDir(), Log: slog.New(slog.DiscardHandler), SetAside: s.keep}
	s.server.Report = func(kind, _ string, p supervisor.Progress) {
		s.do(func() { s.reported = append(s.reported, fmt.Sprint(kind, " ", p.Done)) })
	}
	s.server.LastPosition = func() (shard.Position, string) { return shard.Position{}, "" }
	s.configure(parameters, Document{})
	s.replaceDriver()
	return s
}

// newPrimary returns a server that was promoted at epoch 5 and position 3:100, and has written up to offset 150. Its
// IDs are "three" and "five".
func newPrimary(t *testing.T) *simulated {
	s := newReplicaAt(t, 100)
	s.must(s.Lead(s.Context(), s.copyAt(5), shard.Position{Epoch: 3, Offset: 100}))
	s.set("master_repl_offset:150")
	return s
}

// newReplicaAt returns a detached server with records of epoch 3.
func newReplicaAt(t *testing.T, offset int) *simulated {
	s := newSimulated(t, nil)
	s.must(s.learn(shard.Position{}, branch{ID: "three", Epoch: 3}))
	s.set("master_replid:three", "repl_backlog_active:1", "db0:keys=1",
		fmt.Sprint("master_repl_offset:", offset), fmt.Sprint("slave_repl_offset:", offset))
	return s
}

// replaceDriver does what a restart of the agent does.
func (s *simulated) replaceDriver() {
	d, err := newDriver(s.machine, s.server)
	s.must(err)
	s.Cleanup(d.Close)
	s.driver = d
	s.assignment = func() (shard.Copy, bool) { return shard.Copy{}, false }
}

// configure changes the machine's settings, without a trial server.
func (s *simulated) configure(parameters map[string]string, doc Document) {
	doc.TLS = TLSOff
	next := merge(parameters, "secret", doc)
	next.normal = readBack{parameters: map[string]string{"appendonly": "no"}, users: map[string]string{}}
	maps.Copy(next.normal.parameters, parameters)
	for name, rules := range next.users {
		next.normal.users[name] = strings.Join(rules, " ")
	}
	s.machine.settings.Store(next)
}

// copyAt returns the assignment of an epoch that this server leads.
func (s *simulated) copyAt(e shard.Epoch) shard.Copy {
	return shard.Copy{GroupID: 7, Epoch: e, Leader: shard.Member{Endpoint: s.address}}
}

func (s *simulated) observe() supervisor.Observation {
	s.Helper()
	o, err := s.Observe(s.Context())
	s.must(err)
	return o
}

// follow makes one step of the kit's follower.
func (s *simulated) follow(c shard.Copy) (shard.Position, error) {
	return s.Follow(s.Context(), c, s.observe().Position)
}

func (s *simulated) keep(_ string, save func(dir string) error) error {
	dir := s.TempDir()
	if err := save(dir); err != nil {
		return err
	}
	text, err := os.ReadFile(filepath.Join(dir, snapshotFile))
	s.kept = append(s.kept, string(text))
	s.do(func() { s.commands = append(s.commands, "kept") })
	return err
}

// stored returns the record that the next agent would read.
func (s *simulated) stored() record {
	d, err := newDriver(s.machine, s.server)
	if err != nil {
		s.Error(err)
		return record{}
	}
	return d.record.Load()
}

// failRecord makes each change of the record fail.
func (s *simulated) failRecord() {
	path := filepath.Join(s.server.DataDir, recordFile)
	s.must(errors.Join(os.RemoveAll(path), os.Mkdir(path, 0o700)))
}

func (s *simulated) write(name, content string) {
	path := filepath.Join(s.server.DataDir, name)
	err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(content), 0o600))
	if err != nil {
		s.Error(err)
	}
}

func (s *simulated) do(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

// set changes fields of INFO, each of which has the form KEY:VALUE.
func (s *simulated) set(fields ...string) { s.do(func() { s.setLocked(fields...) }) }

func (s *simulated) setLocked(fields ...string) {
	maps.Copy(s.fields, parseInfo(strings.Join(fields, "\n")))
}

func (s *simulated) before(prefix string, hook func()) { s.do(func() { s.hooks[prefix] = hook }) }

// wantCommands checks the order of the commands with the given prefixes, and that the server has received none whose
// prefix follows a "!". It then forgets all commands.
func (s *simulated) wantCommands(prefixes ...string) {
	s.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	rest := s.commands
	for _, prefix := range prefixes {
		prefix, isBanned := strings.CutPrefix(prefix, "!")
		matches := func(command string) bool { return strings.HasPrefix(command, prefix) }
		i := slices.IndexFunc(rest, matches)
		if isBanned && slices.ContainsFunc(s.commands, matches) || !isBanned && i < 0 {
			s.Errorf("got the commands %q, want %q", s.commands, prefixes)
			break
		} else if !isBanned {
			rest = rest[i+1:]
		}
	}
	s.commands = nil
}

func (s *simulated) must(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

func (s *simulated) want(ok bool, format string, args ...any) {
	s.Helper()
	if !ok {
		s.Errorf(format, args...)
	}
}

func (s *simulated) wantError(err error, text string) {
	s.Helper()
	s.want(err != nil && strings.Contains(err.Error(), text), "got %v, want an error with %q", err, text)
}

func (s *simulated) listen(network, address string) string {
	l, err := net.Listen(network, address)
	s.must(err)
	s.Cleanup(func() { _ = l.Close() })
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			go s.serve(conn)
		}
	}()
	return l.Addr().String()
}

func (s *simulated) serve(conn net.Conn) {
	defer conn.Close()
	for r := bufio.NewReader(conn); ; {
		command, err := readCommand(r)
		if err != nil {
			return
		}
		if command[0] == "CAIRN.DO" {
			command = command[1:]
		}
		_, _ = conn.Write(appendReply(nil, 2 /* version */, s.run(command))) // the next read fails too
	}
}

func (s *simulated) run(command []string) any {
	s.mu.Lock()
	defer s.mu.Unlock()
	line := strings.Join(command, " ")
	for prefix, hook := range s.hooks {
		if strings.HasPrefix(line, prefix) {
			hook()
		}
	}
	if s.refused != "" && strings.HasPrefix(line, s.refused) {
		return errors.New("ERR refused")
	}
	if reply := s.read(line); reply != nil {
		return reply
	}
	s.commands = append(s.commands, line)
	s.change(line, command)
	return status("OK")
}

// read answers a command that changes nothing, and otherwise returns nil.
func (s *simulated) read(line string) any {
	list := []any{}
	switch {
	case strings.HasPrefix(line, "AUTH"):
		return status("OK")
	case strings.HasPrefix(line, "INFO"):
		var text strings.Builder
		for key, value := range s.fields {
			fmt.Fprintf(&text, "%s:%s\r\n", key, value)
		}
		return text.String()
	case line == "CAIRN.HISTORY":
		return s.announcement
	case line == "CAIRN.ACKS":
		for _, replica := range info(s.fields).replicas() {
			list = append(list, replica["ip"]+" "+replica["port"], int(replica.number("offset")))
		}
	case line == "CONFIG GET tls-port":
		return []any{"tls-port", "0"}
	case strings.HasPrefix(line, "CONFIG GET"):
		for name, value := range s.parameters {
			list = append(list, name, value)
		}
	case line == "ACL USERS":
		for name := range s.users {
			list = append(list, name)
		}
	case line == "ACL LIST":
		for name, rules := range s.users {
			list = append(list, "user "+name+" "+rules)
		}
	default:
		return nil
	}
	return list
}

func (s *simulated) change(line string, command []string) {
	switch {
	case strings.HasPrefix(line, "CONFIG SET"):
		for pair := range slices.Chunk(command[2:], 2) {
			s.parameters[pair[0]] = pair[1]
		}
		if line == "CONFIG SET appendonly yes" {
			s.beginFirstRewrite()
		}
	case strings.HasPrefix(line, "ACL SETUSER"):
		s.users[command[2]] = strings.Join(command[4:], " ")
	case strings.HasPrefix(line, "ACL DELUSER"):
		delete(s.users, command[2])
	case command[0] == "BGSAVE" && s.fields["rdb_last_bgsave_status"] == "ok":
		s.write(snapshotFile, "offset "+s.fields["slave_repl_offset"])
	case command[0] == "CAIRN.LEAD":
		s.setLocked("role:master", "master_replid2:"+s.fields["master_replid"], "master_replid:five")
	case command[0] == "PSYNC":
		s.setLocked("repl_backlog_active:1", "master_replid2:", "master_replid:renamed")
	case command[0] == "CAIRN.SETHISTORY":
		s.announcement = command[1]
	case command[0] == "REPLICAOF":
		s.setLocked("role:slave", "master_host:"+command[1], "master_port:"+command[2], "master_link_status:down")
		if command[2] != "0" && s.parameters["primaryauth"] == "" {
			go s.handshakeWith(net.JoinHostPort(command[1], command[2]))
		}
	}
}

// handshakeWith asks the agent to continue, as a replica asks its primary.
func (s *simulated) handshakeWith(address string) {
	c := connect(address, func() ([]login, error) { return []login{{}}, nil })
	defer c.close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	s.mu.Lock()
	defer s.mu.Unlock()
	_, pingErr := c.do(ctx, "PING")
	reply, err := c.do(ctx, "PSYNC", s.fields["master_replid"], strconv.FormatUint(s.fields.offset()+1, 10))
	if id, ok := strings.CutPrefix(fmt.Sprint(reply), "CONTINUE "); ok && errors.Join(pingErr, err) == nil {
		_, isKnown := s.stored().History.withID(id)
		s.want(isKnown, "the server adopts the ID %s before the agent has stored it", id)
		s.setLocked("master_link_status:up", "repl_backlog_active:1", "master_replid:"+id)
		s.commands = append(s.commands, "continued as "+id)
	}
}

// beginFirstRewrite and endRewrite need s.mu.
func (s *simulated) beginFirstRewrite() {
	s.setLocked("aof_enabled:1", "aof_rewrite_in_progress:1")
	s.write(firstRewriteFile, "")
}

func (s *simulated) endRewrite(sequence int) {
	s.setLocked("aof_rewrite_in_progress:0")
	const manifest = "file appendonly.aof.%d.base.rdb seq %[1]d type b\nfile appendonly.aof.1.incr.aof seq 1 type i\n"
	s.write(manifestFile, fmt.Sprintf(manifest, sequence))
	_ = os.Remove(filepath.Join(s.server.DataDir, firstRewriteFile)) // only a first rewrite has it
}
