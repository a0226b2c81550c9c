//go:build servers

package etcd_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/faulttest"
)

func TestFaults(t *testing.T) {
	if _, err := exec.LookPath("etcd"); err != nil {
		t.Skip("SKIPPED:", err)
	}
	agent := faulttest.Build(t, "github.com/cairndb/cairn/cmd/cairn-etcd")
	faulttest.Run(t, faulttest.Config{
		Port:   2379,
		Data:   "*/data",
		Create: []string{"--storage", "etcd"},
		Agent: func(m faulttest.Machine) ([]string, error) {
			file := filepath.Join(m.Etc, "etcd.yaml")
			text := fmt.Appendf(nil, "group: %s\ndirectory: %q\nlisten: %s:2379\n", faulttest.Group, m.Dir, m.IP)
			return []string{agent, "run", file}, os.WriteFile(file, text, 0o644)
		},
		Dial: func(m faulttest.Machine, _ shard.ID) (faulttest.Client, error) { return dialSet(m) },
		// Applications know all members, and any of them forwards a write to the leader.
		DialLeader: func(all []faulttest.Machine, _ shard.ID) (faulttest.Client, error) { return dialSet(all...) },
		// etcd allocates its log and its database in advance.
		UseDisk: func(ctx context.Context, m faulttest.Machine) {
			c, err := dialSet(m)
			if err != nil {
				return
			}
			defer c.Close()
			for i := 0; i < 40 && err == nil; i++ {
				_, err = c.Put(ctx, "!large", strings.Repeat("x", 1<<20)) // the key precedes the numbers
			}
		},
		ReadCopy: func(ctx context.Context, m faulttest.Machine, _ shard.ID) ([]int64, error) {
			c, err := dialSet(m)
			if err != nil {
				return nil, err
			}
			defer c.Close()
			return c.get(ctx, "0", clientv3.WithFromKey(), clientv3.WithSerializable())
		},
	})
}

// setClient stores each number as a key.
type setClient struct{ *clientv3.Client }

func dialSet(machines ...faulttest.Machine) (setClient, error) {
	retry := backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1, MaxDelay: 100 * time.Millisecond}
	cfg := clientv3.Config{Logger: zap.NewNop(), DialOptions: []grpc.DialOption{
		grpc.WithNoProxy(),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: time.Second}),
	}}
	for _, m := range machines {
		cfg.Endpoints = append(cfg.Endpoints, m.IP+":2379")
	}
	c, err := clientv3.New(cfg)
	return setClient{c}, err
}

func numberKey(n int64) string { return fmt.Sprintf("%012d", n) }

func (c setClient) Write(ctx context.Context, number int64) (bool, error) {
	_, err := c.Put(ctx, numberKey(number), "")
	return true, err
}

func (c setClient) Read(ctx context.Context, from, to int64) ([]int64, error) {
	return c.get(ctx, numberKey(from), clientv3.WithRange(numberKey(to)))
}

func (c setClient) get(ctx context.Context, key string, options ...clientv3.OpOption) (numbers []int64, _ error) {
	resp, err := c.Get(ctx, key, options...)
	if err != nil {
		return nil, err
	}
	for _, kv := range resp.Kvs {
		n, err := strconv.ParseInt(string(kv.Key), 10, 64)
		if err != nil {
			return nil, err
		}
		numbers = append(numbers, n)
	}
	return numbers, nil
}
