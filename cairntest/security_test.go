package cairntest_test

import (
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/cairntest"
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
