package main

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/cairntest"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/security/pki"
)

func startSecure(t *testing.T, nodes int) *cairntest.Cluster {
	return cairntest.StartConfig(t, cairntest.Config{Nodes: nodes, Secure: true})
}

// awaitOutput repeats a command until its output or its errors contain the given text.
func awaitOutput(t *testing.T, text string, args ...string) {
	t.Helper()
	for deadline, tick := time.Now().Add(time.Minute), time.Tick(100*time.Millisecond); ; <-tick {
		stdout, stderr, _ := cairn(t, nil, args...)
		if strings.Contains(stdout+stderr, text) {
			return
		} else if time.Now().After(deadline) {
			t.Fatalf("cairn %v: got %q, %q; want %q", args, stdout, stderr, text)
		}
	}
}

func TestRecoverPlanNeedsNoCertificate(t *testing.T) {
	cluster := startSecure(t, 3)
	cluster.Kill(2)
	plan := filepath.Join(t.TempDir(), "plan.json")
	awaitOutput(t, "nothing to recover", "recover", "plan", plan, "--lost", "db3", "--host", cluster.Store(0))
}

func TestSecureCommandsNameNextStep(t *testing.T) {
	cluster := startSecure(t, 1)
	certs := t.TempDir()
	awaitOutput(t, "user app has no role", "cert", "create", "app", "--out", certs, "--host", cluster.Store(0))
	awaitOutput(t, "needs the role admin", "snapshot", "save", filepath.Join(t.TempDir(), "snap"),
		"--host", cluster.Endpoints()[0], "--certs", certs)
	awaitOutput(t, "cairn cert create, before 2", "ca", "rotate", "--host", cluster.Store(0))
}

// awaitLog runs a node until its log has all texts, and returns the log.
func awaitLog(t *testing.T, cfg node.Config, texts ...string) string {
	t.Helper()
	f, err := os.Create(filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	address := freeport.Address(t)
	cfg.Listen, cfg.Advertise, cfg.Listener, cfg.Logger = address, address, nil, slog.New(slog.NewTextHandler(f, nil))
	n, err := node.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = n.Stop(context.Background()) }()
	for deadline, tick := time.Now().Add(time.Minute), time.Tick(20*time.Millisecond); ; <-tick {
		log, err := os.ReadFile(f.Name())
		if !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(string(log), text) }) {
			return string(log)
		} else if time.Now().After(deadline) {
			t.Fatalf("got log %s, %v; want %q", log, err, texts)
		}
	}
}

func TestNodeWarnsOfAnotherCluster(t *testing.T) {
	right, wrong := startSecure(t, 1), startSecure(t, 1)
	wrong.Kill(0)
	cfg := node.Config{
		Name:        "db1",
		Version:     base.Release,
		StoreDir:    wrong.Store(0),
		Join:        right.Endpoints(),
		ReplaceLost: true,
	}
	awaitLog(t, cfg, "--replace-lost is ignored", "are not in this store's cluster")

	cfg.StoreDir, cfg.Security.Token = t.TempDir(), pki.NewToken().Text()
	log := awaitLog(t, cfg, `level=WARN msg="waiting to join a cluster" reason="refused by `)
	if strings.Contains(log, "cairn init") {
		t.Errorf("the log advises cairn init for a wrong token:\n%s", log)
	}
}
