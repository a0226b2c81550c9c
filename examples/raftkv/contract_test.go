package raftkv

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"testing"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/agent"
	"github.com/cairndb/cairn/shard/shardtest"
)

// testNode is a process of the database, with a client that talks only to that process.
type testNode struct {
	*DB
	endpoint string
}

func (n testNode) Put(ctx context.Context, id shard.ID, key, value string) error {
	_, err := send(ctx, client.Target{Shard: id, Endpoint: n.endpoint}, http.MethodPut, key, value)
	return err
}

func (n testNode) Get(ctx context.Context, id shard.ID, key string) (string, error) {
	return send(ctx, client.Target{Shard: id, Endpoint: n.endpoint}, http.MethodGet, key, "")
}

func TestContract(t *testing.T) {
	t.Parallel()
	shardtest.RunRaft(t, func(dir string, l net.Listener) (shardtest.RaftDatabase, error) {
		db, err := Open(dir, l, io.Discard)
		return testNode{db, l.Addr().String()}, err
	})
}

// agentNode is a testNode that serves the agent protocol.
type agentNode struct {
	testNode
	stop   context.CancelFunc
	served chan error
}

func (n agentNode) Close() error {
	n.stop()
	return errors.Join(<-n.served, n.DB.Close())
}

func TestContractThroughAgent(t *testing.T) {
	t.Parallel()
	shardtest.RunAgent(t, func(dir, socket string, l net.Listener) (shardtest.Agent, error) {
		db, err := Open(dir, l, io.Discard)
		if err != nil {
			return nil, err
		}
		ctx, stop := context.WithCancel(context.Background())
		served := make(chan error, 1)
		go func() { served <- agent.ServeRaft(ctx, socket, db) }()
		return agentNode{testNode{db, l.Addr().String()}, stop, served}, nil
	})
}
