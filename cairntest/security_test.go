package cairntest_test

import (
	"errors"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/credentials"

	"github.com/cairndb/cairn/cairntest"
	"github.com/cairndb/cairn/client"
)

func TestSecureCluster(t *testing.T) {
	c, ctx := cairntest.StartConfig(t, cairntest.Config{Nodes: 1, Secure: true}), testContext(t)
	if _, _, err := c.Client().Get(ctx, "k"); err != nil {
		t.Errorf("get with the cluster's client: %v", err)
	}
	stranger := c.EtcdConfig()
	stranger.DialOptions, stranger.TLS = nil, c.TLS("stranger")
	for want, cfg := range map[error]clientv3.Config{nil: c.EtcdConfig(), rpctypes.ErrPermissionDenied: stranger} {
		cfg.DialTimeout = 0 // ctx limits the wait
		etcd, err := clientv3.New(cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer etcd.Close()
		if _, err := etcd.Get(ctx, "k"); err != want {
			t.Errorf("get with etcd's client: got %v, want %v", err, want)
		}
	}
}

func TestShardMapNamesMissingRole(t *testing.T) {
	cluster := cairntest.StartConfig(t, cairntest.Config{Nodes: 1, Secure: true})
	c, err := client.New(client.Config{
		Endpoints:   cluster.Endpoints(),
		Credentials: credentials.NewTLS(cluster.TLS("app")),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.ShardMap(testContext(t), "orders", ""); !errors.Is(err, rpctypes.ErrPermissionDenied) ||
		!strings.Contains(err.Error(), "--role viewer") {
		t.Errorf("got %v, want a refusal that names the role", err)
	}
}
