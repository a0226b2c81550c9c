package multiraft

import (
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// The address of a member is HOST:PORT/raft/SHARD/CLUSTER/MEMBER. A connection starts as an HTTP request for that path,
// and the host accepts it only if it has that very member. So no message reaches a member that it was not meant for.
const (
	pathFormat = "/raft/%d/%d/%d"
	accepted   = "+" // an HTTP error starts with another byte
	// rpcTimeout is the time after which a silent follower no longer counts as caught up.
	rpcTimeout = 2 * time.Second
	// hungTimeout is how long a write to the log may take before the leader gives way. It outlasts a busy disk.
	hungTimeout = 3 * time.Second
)

// Transport carries the messages of one member. It also follows the progress of the followers, which hashicorp/raft
// does not export. It is safe for concurrent use.
type Transport struct {
	*raft.NetworkTransport
	// OnChange is called when the leader, the followers or their progress may have changed. It must not block.
	OnChange atomic.Pointer[func()]

	stream   *stream
	caughtUp sync.Map // from raft.ServerID to the term in which that follower has caught up, or 0

	writingSince atomic.Pointer[time.Time] // nil unless the member is writing to its log
}

// stream is the raft.StreamLayer of a Transport.
type stream struct {
	name      Name
	endpoints sync.Map // from a member's path to its present HOST:PORT
	incoming  chan net.Conn
	closed    chan struct{}
	heldUntil atomic.Pointer[time.Time] // the member has no connections before that time; nil: it was admitted
}

func newTransport(name Name, logger hclog.Logger) *Transport {
	s := &stream{name: name, incoming: make(chan net.Conn), closed: make(chan struct{})}
	// A pipeline would bypass AppendEntries, so only one call is in flight.
	cfg := raft.NetworkTransportConfig{Stream: s, Logger: logger, MaxPool: 2, MaxRPCsInFlight: 1, Timeout: rpcTimeout}
	return &Transport{NetworkTransport: raft.NewNetworkTransportWithConfig(&cfg), stream: s}
}

// Peer returns the ID and the address of a member of the same cluster.
func (n Name) Peer(member uint64, endpoint string) (raft.ServerID, raft.ServerAddress) {
	return raft.ServerID(fmt.Sprint(member)), raft.ServerAddress(endpoint + n.pathOf(member))
}

func (n Name) pathOf(member uint64) string {
	return fmt.Sprintf(pathFormat, n.Shard, n.Cluster, member)
}

// SetEndpoint overrides the HOST:PORT that Raft's log has for a member.
func (t *Transport) SetEndpoint(member uint64, endpoint string) {
	t.stream.endpoints.Store(t.stream.name.pathOf(member), endpoint)
}

// CaughtUp reports whether a follower answers the leader of a term, and had all committed entries at its last answer.
func (t *Transport) CaughtUp(id raft.ServerID, term uint64) bool {
	since, _ := t.caughtUp.Load(id)
	return since == term
}

// AppendEntries sends entries or a heartbeat, and records the follower's progress.
func (t *Transport) AppendEntries(
	id raft.ServerID, to raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	// The library would keep sending heartbeats, so that no follower would ever start an election.
	if since := t.writingSince.Load(); since != nil && time.Since(*since) > hungTimeout {
		return fmt.Errorf("the disk has not completed a write for %s", hungTimeout)
	}
	err := t.NetworkTransport.AppendEntries(id, to, req, resp)
	end := req.PrevLogEntry + uint64(len(req.Entries))
	if err == nil && end == 0 { // a heartbeat says nothing about the log
		return nil
	}
	var term uint64
	if err == nil && resp.Success && end >= req.LeaderCommitIndex {
		term = req.Term
	}
	if old, _ := t.caughtUp.Swap(id, term); old != term {
		t.Notify()
	}
	return err
}

// SetHeartbeatHandler declines the library's fast path, which would change the term beside Raft's main loop, and even
// after the log was closed.
func (t *Transport) SetHeartbeatHandler(func(raft.RPC)) {}

// Notify calls OnChange, if it is set.
func (t *Transport) Notify() {
	if f := t.OnChange.Load(); f != nil {
		(*f)()
	}
}

func (t *Transport) onObservation(o *raft.Observation) (queue bool) {
	if _, isRepeated := o.Data.(raft.FailedHeartbeatObservation); !isRepeated && o.Raft.State() != raft.Shutdown {
		t.Notify()
	}
	return false
}

// ServeHTTP accepts the connections of other members. Serve it at the path /raft/.
func (h *Host) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var name Name
	_, err := fmt.Sscanf(r.URL.Path, pathFormat, &name.Shard, &name.Cluster, &name.Member)
	m := h.Member(name.Shard)
	if err != nil || m == nil || m.Name != name || m.Transport.stream.isHeld() {
		http.NotFound(w, r)
		return
	}
	conn, _, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	fmt.Fprint(conn, accepted) // after an error, the first read fails too
	select {
	case m.Transport.stream.incoming <- conn:
	case <-m.Transport.stream.closed:
		conn.Close()
	}
}

func (s *stream) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	if s.isHeld() {
		return nil, errHeld
	}
	endpoint, path, _ := strings.Cut(string(address), "/")
	if present, ok := s.endpoints.Load("/" + path); ok {
		endpoint = present.(string)
	}
	conn, err := net.DialTimeout("tcp", endpoint, timeout)
	if err != nil {
		return nil, err
	}
	conn.SetDeadline(time.Now().Add(timeout))
	fmt.Fprintf(conn, "GET /%s HTTP/1.0\r\n\r\n", path) // after an error, the read fails too
	answer := make([]byte, len(accepted))
	if _, err := conn.Read(answer); err != nil || string(answer) != accepted {
		conn.Close()
		return nil, fmt.Errorf("%s has not accepted a connection to /%s", endpoint, path)
	}
	return conn, nil
}

func (s *stream) Accept() (net.Conn, error) {
	select {
	case conn := <-s.incoming:
		return conn, nil
	case <-s.closed:
		return nil, net.ErrClosed
	}
}

func (s *stream) Close() error {
	close(s.closed)
	return nil
}

// Addr returns the member's path, because Raft tells candidates apart by their addresses.
func (s *stream) Addr() net.Addr { return &net.UnixAddr{Name: s.name.pathOf(s.name.Member)} }
