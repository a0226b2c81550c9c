// Package raftkv is a sharded key-value database that replicates each shard with hashicorp/raft, and lets Cairn place
// the members. docs/tutorials/raft.md explains it. It has no authentication, so run it only on a network that you
// trust.
//
// This package has all that depends on the data: the server (db.go), the state machine (table.go) and the client
// (client.go). Package multiraft runs the Raft groups, and package adapter connects them to Cairn.
package raftkv

import (
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"strconv"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/cairndb/cairn/examples/raftkv/adapter"
	"github.com/cairndb/cairn/examples/raftkv/multiraft"
)

// maxValueBytes keeps a batch of entries small enough for one message of Raft.
const maxValueBytes = 64 << 10

// DB is one process of the database. It is a shard.Raft, for cairn.ShardGroup.
type DB struct {
	adapter.Adapter
	server http.Server
}

// Open runs the members that are stored in dir, and serves clients and other members on l. Raft's errors go to log.
func Open(dir string, l net.Listener, log io.Writer) (*DB, error) {
	config := raft.DefaultConfig()
	config.LeaderLeaseTimeout = config.HeartbeatTimeout // a leader on a busy machine gets as long as its followers
	config.CommitTimeout = 250 * time.Millisecond       // idle shards send fewer messages
	config.Logger = hclog.New(&hclog.LoggerOptions{Name: "raft", Output: log, Level: hclog.Error})
	host, err := multiraft.Open(dir, *config, func() multiraft.FSM { return &table{values: map[string]string{}} })
	if err != nil {
		return nil, err
	}
	mux := http.NewServeMux()
	db := &DB{Adapter: adapter.Adapter{Host: host}, server: http.Server{Handler: mux}}
	mux.Handle("/raft/", host)
	mux.HandleFunc("GET /kv/{shard}", db.serveKey)
	mux.HandleFunc("PUT /kv/{shard}", db.serveKey)
	mux.HandleFunc("GET /members", db.serveMembers)
	go db.server.Serve(l)
	return db, nil
}

// Close closes the listener, and stops all members. Stop the Cairn node first.
func (db *DB) Close() error { return errors.Join(db.server.Close(), db.Host.Close()) }

// serveKey reads or writes the key in the query. The status 421 means that this member does not lead, and has done
// nothing. After the status 503, a write may still take effect.
func (db *DB) serveKey(w http.ResponseWriter, r *http.Request) {
	id, idErr := strconv.ParseUint(r.PathValue("shard"), 10, 32)
	value, bodyErr := io.ReadAll(http.MaxBytesReader(w, r.Body, maxValueBytes))
	if err := errors.Join(idErr, bodyErr); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	m := db.Host.Member(uint32(id))
	if m == nil {
		http.Error(w, "this node has no member of the shard", http.StatusMisdirectedRequest)
		return
	}
	c := command{Key: r.FormValue("key"), Value: string(value), IsWrite: r.Method == http.MethodPut}
	result := m.Apply(c.encode(), time.Second)
	switch err := result.Error(); err {
	case nil:
		io.WriteString(w, result.Response().(string))
	case raft.ErrNotLeader, raft.ErrLeadershipTransferInProgress, raft.ErrEnqueueTimeout:
		http.Error(w, err.Error(), http.StatusMisdirectedRequest)
	default:
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
	}
}

// serveMembers shows what this process holds, without asking Cairn.
func (db *DB) serveMembers(w http.ResponseWriter, r *http.Request) {
	members, _ := db.Status(r.Context()) // never fails
	json.NewEncoder(w).Encode(members)
}
