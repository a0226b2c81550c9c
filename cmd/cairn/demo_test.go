package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// TestDemo runs a whole cluster in this process: it bootstraps, serves etcd clients and cairn status, and deletes its
// stores at the end.
func TestDemo(t *testing.T) {
	tmp := t.TempDir()
	t.Setenv("TMPDIR", tmp)
	ctx, cancel := context.WithTimeout(t.Context(), 60*time.Second)
	defer cancel()
	stopCtx, stop := context.WithCancel(ctx)
	out, in := io.Pipe()
	var errs bytes.Buffer
	exit := make(chan int, 1)
	go func() {
		exit <- run(stopCtx, cli.Env{Out: in, Err: &errs, Getenv: func(string) string { return "" }}, []string{"demo"})
		_ = in.Close()
	}()
	addresses := demoAddresses(t, out)

	client, err := clientv3.New(clientv3.Config{Endpoints: addresses, DialTimeout: 10 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = client.Close() }()
	if _, err := client.Put(ctx, "greeting", "hello"); err != nil {
		t.Fatal(err)
	}
	for _, a := range addresses {
		client.SetEndpoints(a)
		got, err := client.Get(ctx, "greeting")
		if err != nil || len(got.Kvs) != 1 || string(got.Kvs[0].Value) != "hello" {
			t.Fatalf("get from %s: got %v, %v; want hello", a, got, err)
		}
	}
	members, err := client.MemberList(ctx)
	if err != nil || len(members.Members) != 3 {
		t.Errorf("list members: got %v, %v; want 3", members, err)
	}
	if st, err := client.Status(ctx, addresses[0]); err != nil || st.Version != "3.6.0" || st.Leader == 0 {
		t.Errorf("status: got %v, %v; want version 3.6.0 and a leader", st, err)
	}

	stdout, stderr, code := cairn(t, nil, "status", "--ranges", "-o", "json", "--host", addresses[1])
	var v statusView
	if err := json.Unmarshal([]byte(stdout), &v); err != nil || code != cli.ExitOK {
		t.Fatalf("cairn status: got exit code %d, %q, JSON error %v; want 0", code, stderr, err)
	}
	if len(v.Nodes) != 3 || len(v.Ranges) != 4 || v.Ranges[3].Keyspace != "default" ||
		v.Ranges[3].Leader.Address == "" {
		t.Errorf("cairn status: got %s, want 3 nodes, and 4 ranges with a leader for default", stdout)
	}
	if _, stderr, code := cairn(t, nil, "init", "--host", addresses[0]); code != cli.ExitFailed ||
		!strings.Contains(stderr, "already n") {
		t.Errorf("cairn init on a member: got exit code %d, %q; want %d", code, stderr, cli.ExitFailed)
	}

	stop()
	if code := <-exit; code != cli.ExitOK || errs.Len() != 0 {
		t.Errorf("got exit code %d, stderr %q; want 0 and none", code, errs.String())
	}
	if left, err := os.ReadDir(tmp); err != nil || len(left) != 0 {
		t.Errorf("got files %v, %v after the end; want none", left, err)
	}
}

// demoAddresses reads the addresses that the demo prints when it is ready, and discards the rest of its output.
func demoAddresses(t *testing.T, out io.Reader) []string {
	t.Helper()
	var addresses []string
	lines := bufio.NewScanner(out)
	for lines.Scan() {
		if a := strings.TrimSpace(lines.Text()); strings.HasPrefix(a, "127.0.0.1:") {
			addresses = append(addresses, a)
		}
		if strings.Contains(lines.Text(), "member list") {
			go func() { _, _ = io.Copy(io.Discard, out) }()
			return addresses
		}
	}
	t.Fatal("the demo ended before it printed its addresses")
	return nil
}
