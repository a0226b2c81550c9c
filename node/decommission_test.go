package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/pki"
)

// TestDecommissionedNodeFailsNoRequest writes through etcd's client, which follows no health checks by default.
func TestDecommissionedNodeFailsNoRequest(t *testing.T) {
	for name, security := range map[string]authn.Options{"insecure": {}, "secure": {Token: pki.NewToken().Text()}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newTestCluster(t, 4, Config{Security: security})
			c.startAll()
			leaving := c.nodes[3]
			id := uint64(leaving.disk.Node())
			c.apply(id, liveness.Leave)
			c.awaitVoters()
			c.eventually("the node to hold nothing", func() error {
				if views := maps.Collect(leaving.member.Load().store.Views()); len(views) > 0 {
					return fmt.Errorf("it has %d replicas", len(views))
				}
				return nil
			})
			client := c.etcd(clientv3.Config{
				Endpoints:   []string{c.nodes[0].Addr(), leaving.Addr()},
				DialOptions: []grpc.DialOption{grpc.WithTransportCredentials(c.nodes[0].Credentials())},
			})
			var writers sync.WaitGroup
			var done atomic.Bool
			defer writers.Wait()
			defer done.Store(true)
			for range 16 {
				writers.Go(func() {
					for !done.Load() {
						ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
						_, err := client.Put(ctx, "k", "v")
						cancel()
						if err != nil {
							t.Errorf("Put: %v", err)
							return
						}
					}
				})
			}
			c.eventually("puts through the leaving node", func() error {
				for _, count := range leaving.server.CallCounts() {
					if count.Method == "Put" && count.Started > 100 {
						return nil
					}
				}
				return errors.New("it has served at most 100")
			})
			c.apply(id, liveness.Left)
			select {
			case err := <-leaving.Fatal():
				wantError(t, err, "was removed from the cluster")
				leaving.server.Stop() // as the exit of the process does
			case <-time.After(time.Minute):
				t.Error("the node has not ended after a minute")
			}
		})
	}
}
