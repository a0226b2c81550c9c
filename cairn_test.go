package cairn_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/node/security/pki"
)

// A node that has one other node in Join must wait for that node. If it created a second cluster instead, its database
// would split.
func TestLaterNodeCreatesNoCluster(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	n, err := cairn.Start(ctx, cairn.Config{
		Store:  t.TempDir(),
		Listen: freeport.Address(t),
		Join:   []string{"127.0.0.1:1"},
	})
	if err == nil {
		_ = n.Stop(t.Context())
	}
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got error %v, want the node to wait until the deadline", err)
	}
}

func TestStartErrorNamesFields(t *testing.T) {
	_, err := cairn.Start(t.Context(), cairn.Config{Listen: freeport.Address(t)})
	if err == nil || !strings.Contains(err.Error(), "set Config.Store") {
		t.Errorf("got error %v, want one that names Config.Store", err)
	}
}

func TestStartErrorKeepsValuesThatLookLikeFlags(t *testing.T) {
	cfg := cairn.Config{Store: t.TempDir(), Listen: freeport.Address(t), Attributes: []string{"--store"}}
	const want = `Config.Attributes "--store"`
	if _, err := cairn.Start(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got error %v, want %s", err, want)
	}
}

func TestRefusalOfAnotherNodeNamesFields(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	first := cairn.Config{Store: t.TempDir(), Listen: freeport.Address(t), Name: "db"}
	n, err := cairn.Start(ctx, first)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = n.Stop(ctx) }()
	second := cairn.Config{Store: t.TempDir(), Listen: freeport.Address(t), Name: "db", Join: []string{first.Listen}}
	const want = "with another Config.Name"
	if _, err := cairn.Start(ctx, second); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got error %v, want %q", err, want)
	}
}

func TestProcessConnectsAsItsNode(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	address := freeport.Address(t)
	n, err := cairn.Start(ctx, cairn.Config{Store: t.TempDir(), Listen: address, Token: pki.NewToken().Text()})
	if err != nil {
		t.Fatal(err)
	}
	defer n.Stop(ctx)
	c, err := client.New(client.Config{Endpoints: []string{address}, Credentials: n.Credentials()})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, _, err := c.Get(ctx, "key"); err != nil {
		t.Error(err)
	}
}
