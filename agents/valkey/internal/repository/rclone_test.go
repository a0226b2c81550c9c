//go:build servers

package repository_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/valkey/internal/repository"
	"github.com/cairndb/cairn/agents/valkey/internal/tool"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

var secrets = map[string]string{
	profile.SecretPassphrase: `it's "s3cret" $1`,
	profile.SecretS3Key:      "key",
	profile.SecretS3Secret:   "secret",
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

//test:ci
func TestRepositoryInDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "with space:and,colon")
	r, err := (&repository.Config{URL: dir}).Open(t.Context(), "valkey-0", secrets, tool.Run)
	must(t, err)
	if _, err := r.List(t.Context()); !strings.Contains(fmt.Sprint(err), "mount its volume") {
		t.Fatalf("got the error %v for a directory that does not exist, want one that asks for the volume", err)
	}
	testRepository(t, dir, dir)
}

// TestRepositoryInObjectStore uses the S3 server of rclone 1.65 or later, with TLS and a private CA.
func TestRepositoryInObjectStore(t *testing.T) {
	program := "/opt/rclone/bin/rclone"
	if _, err := exec.LookPath(program); err != nil {
		t.Skip("no S3 server: micromamba create -p /opt/rclone -c conda-forge rclone")
	}
	t.Setenv("AWS_CA_BUNDLE", os.DevNull)
	dir := t.TempDir()
	must(t, os.MkdirAll(filepath.Join(dir, "s3", "bucket"), 0o700))
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, errors.Join(err, l.Close()))
	ca, key := writeCertificate(t, dir)
	cmd := exec.Command(program, "serve", "s3", "--addr", l.Addr().String(), "--cert", ca, "--key", key,
		"--auth-key", "key,secret", "--dir-cache-time", "0", filepath.Join(dir, "s3"))
	server, err := rig.Start(cmd, filepath.Join(dir, "log"))
	must(t, err)
	defer server.Stop(syscall.SIGKILL)
	must(t, tasks.Poll(t.Context(), func() (bool, error) {
		conn, err := net.Dial("tcp", l.Addr().String())
		return !server.Running() || err == nil && conn.Close() == nil, nil
	}))
	place := fmt.Sprintf("s3://bucket/shop?endpoint=%s&style=path&ca=%s", l.Addr(), ca)
	testRepository(t, place, filepath.Join(dir, "s3", "bucket", "shop"))

	wrong := withWrong(profile.SecretS3Secret)
	r, err := (&repository.Config{URL: place}).Open(t.Context(), "valkey-0", wrong, tool.Run)
	must(t, err)
	if c, err := r.List(t.Context()); err == nil {
		t.Errorf("got %v and no error with a wrong key", c.Backups)
	}
}

// writeCertificate writes the self-signed certificate of package httptest, which is valid for 127.0.0.1, and its key.
func writeCertificate(t *testing.T, dir string) (certificate, key string) {
	s := httptest.NewTLSServer(nil /* handler */)
	defer s.Close()
	private, err := x509.MarshalPKCS8PrivateKey(s.TLS.Certificates[0].PrivateKey)
	must(t, err)
	write := func(kind string, content []byte) string {
		path := filepath.Join(dir, kind[:3]+".pem")
		must(t, os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: content}), 0o600))
		return path
	}
	return write("CERTIFICATE", s.Certificate().Raw), write("PRIVATE KEY", private)
}

// withWrong returns the secrets with another value for one of them.
func withWrong(name string) map[string]string {
	changed := maps.Clone(secrets)
	changed[name] = "wrong"
	return changed
}

// testRepository tests the repository at a URL, whose files are below root.
func testRepository(t *testing.T, place, root string) {
	ctx, config := t.Context(), &repository.Config{URL: place, Keep: 2}
	r, err := config.Open(ctx, "valkey-0", secrets,
		func(ctx context.Context, env []string, program string, args ...string) (string, error) {
			start := time.Now()
			out, err := tool.Run(ctx, env, program, args...)
			t.Logf("%s took %s; error: %v", args[0], time.Since(start), err)
			return out, err
		})
	must(t, err)
	must(t, r.CheckWrite(ctx))
	content := make([]byte, 200<<10)
	_, _ = rand.Read(content)
	snapshot := filepath.Join(t.TempDir(), "snapshot.rdb")
	must(t, os.WriteFile(snapshot, content, 0o600))
	list := func() repository.Catalog {
		c, err := r.List(ctx)
		must(t, err)
		return c
	}
	add := func(confirmation error) (string, error) {
		m := repository.Manifest{Started: time.Now(), Keys: 1}
		return r.Add(ctx, list(), snapshot, m, func() error { return confirmation })
	}
	if _, err := add(errors.New("the lease has ended")); err == nil || len(list().Backups) > 0 {
		t.Fatalf("got the error %v and the backups %v without a confirmation", err, list().Backups)
	}
	for range 3 {
		_, err := add(nil)
		must(t, errors.Join(err, r.Expire(ctx)))
	}
	backups := list().Backups
	if files, _ := os.ReadDir(filepath.Join(root, "valkey-0")); len(backups) != 2 || len(files) != 4 {
		t.Fatalf("got the backups %v in the files %v, want two", backups, files)
	}
	fetched := filepath.Join(t.TempDir(), "fetched.rdb")
	must(t, r.Fetch(ctx, backups[0], fetched))
	if got, _ := os.ReadFile(fetched); !bytes.Equal(got, content) {
		t.Error("the fetched snapshot differs from the one that was added")
	}

	// The encryption does not notice that whole blocks are missing at the end.
	const header, block = 32, 64<<10 + 16
	must(t, os.Truncate(filepath.Join(root, "valkey-0", backups[0].Name+".rdb.bin"), header+block))
	if err := r.Fetch(ctx, backups[0], fetched); !strings.Contains(fmt.Sprint(err), "SHA-256") {
		t.Errorf("got the error %v for a truncated snapshot, want a wrong checksum", err)
	}
	must(t, os.Truncate(filepath.Join(root, "valkey-0", backups[1].Name+".json.bin"), header+20))
	_, err = add(nil)
	must(t, err)
	var damage []string
	for _, b := range list().Backups {
		damage = append(damage, b.Damage)
	}
	const want = "its snapshot has 65536 bytes instead of 204800|its manifest cannot be read|"
	if got := strings.Join(damage, "|"); got != want {
		t.Errorf("got the damage %q, want %q", got, want)
	}

	r, err = config.Open(ctx, "valkey-0", withWrong(profile.SecretPassphrase), tool.Run)
	must(t, err)
	if _, err := r.List(ctx); !strings.Contains(fmt.Sprint(err), "backup-passphrase") {
		t.Errorf("got the error %v with a wrong passphrase, want one that names the secret", err)
	}
}
