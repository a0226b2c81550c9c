package e2e

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/cairndb/cairn/client"
)

// TestSecureCluster follows "Start with one node" in docs/how-to/start-cluster.md, on loopback.
func TestSecureCluster(t *testing.T) {
	t.Parallel()
	addrs := freeAddrs(t, 2)
	db1 := newProc(t, "db1", addrs[0], "--secure", "--bootstrap-expect", "1")
	db1.start()
	// want repeats a command until its output or its error has a text.
	want := func(text string, args ...string) (out string) {
		t.Helper()
		eventually(t, time.Minute, func() (err error) {
			if out, err = run(time.Minute, args...); !strings.Contains(fmt.Sprint(out, err), text) {
				return fmt.Errorf("cairn %v: got %q, %v; want %q", args, out, err, text)
			}
			return nil
		})
		return out
	}
	want("0 of 2", "token", "ls", "--host", db1.store)
	token, err := os.ReadFile(filepath.Join(db1.store, "join-token"))
	mustDo(t, err)
	db2 := newProc(t, "db2", addrs[1], "--join", addrs[0])
	db2.env = []string{"CAIRN_TOKEN=" + string(token)}
	db2.start()
	want("1 of 2", "token", "ls", "--host", db2.store)
	if out := want(addrs[1], "status", "--host", db1.store); strings.Contains(out, "INSECURE") {
		t.Errorf("status of a secure cluster:\n%s", out)
	}
	want("requires TLS: give --certs", "status", "--host", addrs[1])

	app := filepath.Join(t.TempDir(), "app")
	eventually(t, time.Minute, func() error {
		_, err := run(time.Minute, "user", "add", "app", "--role", "readwrite", "--out", app, "--host", db1.store)
		return err
	})
	want("does not have the role viewer", "status", "--host", addrs[0], "--certs", app)
	want(": Status: user app does not have the role viewer", "events", "--kind", "denied", "--host", db1.store)
	want("(cluster)  viewer", "user", "grant", "app", "--role", "viewer", "--host", db1.store)
	want(addrs[1], "status", "--host", addrs[0], "--certs", app)
	want("watches=10", "user", "limit", "app", "--watches", "10", "--host", db2.store)
	want("streams=99 watches=10", "user", "limit", "app", "--streams", "99", "--host", db1.store)
	want("signs from now on", "ca", "rotate", "--host", db2.store) // the clients below know only the first CA
	useCertificate(t, app, addrs)
	moved := filepath.Join(t.TempDir(), "moved app")
	mustDo(t, os.Rename(app, moved))
	t.Run("etcdctl", func(t *testing.T) {
		etcdctl, err := exec.LookPath("../../bin/etcdctl")
		if err != nil {
			t.Skip("SKIPPED: no bin/etcdctl: run make etcdctl")
		}
		eventually(t, time.Minute, func() error {
			out, err := exec.Command("bash", "-c", `. "$1/env" && "$2" get k`, "bash", moved, etcdctl).CombinedOutput()
			if !strings.Contains(string(out), "k\nv\n") {
				return fmt.Errorf("etcdctl: got %q, %v", out, err)
			}
			return nil
		})
	})

	want("signs from now on", "ca", "rotate", "--now", "--host", db1.store)
	want("cannot be verified with the files in", "status", "--host", addrs[0], "--certs", moved)
	mustDo(t, os.WriteFile(filepath.Join(moved, client.CAFile),
		[]byte(want("CERTIFICATE", "ca", "export", "--host", db1.store)), 0o600))
	want("refuses the certificate in", "status", "--host", addrs[0], "--certs", moved)
	if secret := strings.TrimSpace(string(token)); strings.Contains(db1.log.String()+db2.log.String(),
		secret[len(secret)-32:]) {
		t.Error("the token is in a log")
	}
}

// The revocation of login tokens waits for all nodes, even after its caller has gone. It must not outlast its node.
func TestEmergencyRotationDoesNotDelayStop(t *testing.T) {
	t.Parallel()
	addrs := freeAddrs(t, 3)
	db1 := newProc(t, "db1", addrs[0], "--secure", "--bootstrap-expect", "1")
	db1.start()
	admin := t.TempDir()
	succeed := func(args ...string) {
		eventually(t, time.Minute, func() error {
			_, err := run(time.Minute, append(args, "--host", db1.store)...)
			return err
		})
	}
	succeed("user", "add", "admin", "--role", "admin", "--out", admin)
	token, err := os.ReadFile(filepath.Join(db1.store, "join-token"))
	mustDo(t, err)
	var others []*proc
	for i, address := range addrs[1:] {
		p := newProc(t, fmt.Sprint("db", i+2), address, "--join", addrs[0])
		p.env = []string{"CAIRN_TOKEN=" + string(token)}
		p.start()
		others = append(others, p)
	}
	succeed("node", "safe-to-stop", "n3")
	cfg, err := client.LoadTLS(admin)
	mustDo(t, err)
	etcd, err := clientv3.New(clientv3.Config{Endpoints: addrs[:1], TLS: cfg, Logger: zap.NewNop()})
	mustDo(t, err)
	defer etcd.Close()
	_, err = etcd.UserAdd(t.Context(), "app", "secret")
	mustDo(t, err)

	others[1].kill()
	if out, err := run(2*time.Second, "ca", "rotate", "--now", "--host", db1.store); err == nil {
		t.Fatalf("the rotation has not waited for the node that is down:\n%s", out)
	}
	others[0].kill() // without a quorum, no node is ever declared down
	start := time.Now()
	db1.term()
	if took := time.Since(start); took > 20*time.Second {
		t.Errorf("the stop took %s, want at most 20s", took)
	}
}

// useCertificate writes the key k with Cairn's client, and reads it with etcd's and over HTTP.
func useCertificate(t *testing.T, dir string, addrs []string) {
	creds, err := client.LoadCredentials(dir)
	mustDo(t, err)
	own, err := client.New(client.Config{Endpoints: addrs, Credentials: creds})
	mustDo(t, err)
	defer own.Close()
	eventually(t, time.Minute, func() error { _, err := own.Put(t.Context(), "k", []byte("v")); return err })

	cfg, err := client.LoadTLS(dir)
	mustDo(t, err)
	etcd, err := clientv3.New(clientv3.Config{Endpoints: addrs[:1], TLS: cfg.Clone(), Logger: zap.NewNop()})
	mustDo(t, err)
	defer etcd.Close()
	eventually(t, time.Minute, func() error {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		if err := etcd.Sync(ctx); err != nil {
			return err
		}
		if resp, err := etcd.Get(ctx, "k"); err != nil || len(resp.Kvs) != 1 ||
			!strings.HasPrefix(etcd.Endpoints()[0], "https://") {
			return fmt.Errorf("get at %v: got %v, %v; want one key over https", etcd.Endpoints(), resp, err)
		}
		return nil
	})

	// The client offers both HTTP/1.1 and HTTP/2, as curl does.
	web := &http.Client{
		Transport: &http.Transport{TLSClientConfig: cfg, ForceAttemptHTTP2: true, DisableKeepAlives: true},
	}
	for scheme, text := range map[string]string{"https": `"value":"dg=="`, "http": "this node requires TLS"} {
		eventually(t, time.Minute, func() error {
			resp, err := web.Post(scheme+"://"+addrs[1]+"/v3/kv/range", "application/json",
				strings.NewReader(`{"key":"aw=="}`))
			if err != nil {
				return err
			}
			defer resp.Body.Close()
			if body, err := io.ReadAll(resp.Body); !strings.Contains(string(body), text) {
				return fmt.Errorf("%s: got %q, %v; want %q", scheme, body, err, text)
			}
			return nil
		})
	}
}

func TestInsecureNodeIsShownInStatus(t *testing.T) {
	p := newProc(t, "db1", freeAddrs(t, 1)[0], "--insecure", "--name", "db1", "--bootstrap-expect", "1")
	p.start()
	eventually(t, time.Minute, func() error {
		if out, err := run(time.Minute, "status", "--host", p.addr); !strings.Contains(out,
			"INSECURE: anyone who can reach db1") {
			return fmt.Errorf("status: got %q, %v", out, err)
		}
		return nil
	})
}
