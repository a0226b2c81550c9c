//go:build servers

package shardkv_test

import (
	"context"
	"encoding/binary"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/faulttest"
)

//test:ci-faults (switchover|isolate|power-loss)/leader
func TestFaults(t *testing.T) { faulttest.Run(t, faultConfig(t, "majority")) }

func TestFaultsAsync(t *testing.T) { faulttest.Run(t, faultConfig(t, "async")) }

func faultConfig(t *testing.T, replication string) faulttest.Config {
	t.Parallel()
	program := faulttest.Build(t, "github.com/cairndb/cairn/examples/shardkv/cmd/shardkv")
	return faulttest.Config{
		Port:   7500,
		Data:   "data",
		Create: []string{"--replication", replication},
		Agent: func(m faulttest.Machine) ([]string, error) {
			return []string{program, "serve", "--dir", m.Dir, "--socket", m.Socket, "--listen", m.IP + ":7500"}, nil
		},
		Dial: func(m faulttest.Machine, id shard.ID) (faulttest.Client, error) {
			return dialSet(m, id, replication != "async")
		},
		// Pebble allocates its log in advance.
		UseDisk: func(ctx context.Context, m faulttest.Machine) {
			c, err := dialSet(m, 0, false /* confirmed */)
			if err != nil {
				return
			}
			defer c.Close()
			large := &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte("large"), Value: make([]byte, 256<<10)}}}
			for i := 0; i < 400 && err == nil; i++ {
				_, err = c.do(ctx, large)
			}
		},
	}
}

func dialSet(m faulttest.Machine, id shard.ID, confirmed bool) (setClient, error) {
	retry := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1, MaxDelay: 50 * time.Millisecond}
	params := grpc.ConnectParams{Backoff: retry, MinConnectTimeout: time.Second}
	conn, err := grpc.NewClient(m.IP+":7500", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy(), grpc.WithConnectParams(params))
	return setClient{conn, id, confirmed}, err
}

// setClient stores each number as a key on one server.
type setClient struct {
	*grpc.ClientConn
	id        shard.ID
	confirmed bool
}

func numberKey(n int64) []byte { return binary.BigEndian.AppendUint64(nil, uint64(n)) }

func (c setClient) do(ctx context.Context, txn *kvpb.Txn) (*kvpb.Result, error) {
	resp, err := kvpb.NewShardKVClient(c).Do(ctx, &kvpb.DoRequest{Shard: uint32(c.id), Txn: txn})
	if err == nil && resp.Result == nil {
		return nil, errors.New("the copy does not serve")
	}
	return resp.GetResult(), err
}

func (c setClient) Write(ctx context.Context, number int64) (bool, error) {
	_, err := c.do(ctx, &kvpb.Txn{Puts: []*kvpb.Item{{Key: numberKey(number)}}})
	return c.confirmed, err
}

func (c setClient) Read(ctx context.Context, from, to int64) (numbers []int64, _ error) {
	result, err := c.do(ctx, &kvpb.Txn{ReadFrom: numberKey(from), ReadTo: numberKey(to)})
	for _, item := range result.GetItems() {
		numbers = append(numbers, int64(binary.BigEndian.Uint64(item.Key)))
	}
	return numbers, err
}
