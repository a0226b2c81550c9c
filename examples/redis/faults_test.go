//go:build servers

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/faulttest"
)

const port = 6379

// TestFaults tries the faults that test a fence. This agent has only the kit's watchdog.
func TestFaults(t *testing.T) {
	if _, err := exec.LookPath("redis-server"); err != nil {
		t.Skip("SKIPPED:", err)
	}
	agent := faulttest.Build(t, "github.com/cairndb/cairn/examples/redis")
	faulttest.Run(t, faulttest.Config{
		Port:   port,
		Data:   "0/data",
		Create: []string{"--storage", "redis"},
		Select: `^(isolate|deaf|mute|cut-node|stop-(agent|node)|kill-node|pause-(node|agent|machine))/leader$`,
		Agent: func(m faulttest.Machine) ([]string, error) {
			const format = "group: %s\ndirectory: %q\nlisten: %s:%d\nuser: daemon\n"
			file := filepath.Join(m.Etc, "redis.yaml")
			text := fmt.Appendf(nil, format, faulttest.Group, m.Dir, m.IP, port)
			return []string{agent, "run", file}, os.WriteFile(file, text, 0o644)
		},
		Dial: func(m faulttest.Machine, _ shard.ID) (faulttest.Client, error) { return setClient{m.IP}, nil },
	})
}

// setClient stores the numbers in a sorted set.
type setClient struct{ host string }

func (c setClient) Write(ctx context.Context, number int64) (confirmed bool, _ error) {
	_, err := send(ctx, c.host, port, []any{"ZADD", "numbers", number, number})
	return false, err
}

// Read asks for the role in the same transaction, because a replica may serve stale reads.
func (c setClient) Read(ctx context.Context, from, to int64) ([]int64, error) {
	replies, err := redis.Values(send(ctx, c.host, port,
		[]any{"MULTI"},
		[]any{"INFO", "replication"},
		[]any{"ZRANGEBYSCORE", "numbers", from, fmt.Sprint("(", to)},
		[]any{"EXEC"}))
	if err != nil {
		return nil, err
	}
	if info, _ := redis.String(replies[0], nil); !strings.Contains(info, "role:master") {
		return nil, errors.New("the server is a replica")
	}
	return redis.Int64s(replies[1], nil)
}

func (c setClient) Close() error { return nil }
