//go:build servers

package etcd_test

import (
	"bytes"
	"context"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/internal/rig"
)

// keyspace connects etcd to the laws of package rig. A row is a key.
type keyspace struct{}

// Read counts each member as a primary, because it answers only after it has heard from the leader.
func (keyspace) Read(ctx context.Context, m *rig.Machine, _ []string) (keys []string, isPrimary bool, _ error) {
	err := callEtcd(ctx, endpointOf(m), func(ctx context.Context, c *clientv3.Client) error {
		resp, err := c.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithKeysOnly())
		if err != nil {
			return err
		}
		for _, kv := range resp.Kvs {
			keys = append(keys, string(kv.Key))
		}
		return nil
	})
	return keys, true, err
}

// Search looks for short keys in the encoding that both the log and the database use: as the first field of a message.
func (keyspace) Search(file string, keys []string) (found []string) {
	data, _ := os.ReadFile(file) // a server may have removed it
	const firstField = 0x0a
	for _, key := range keys {
		if bytes.Contains(data, append([]byte{firstField, byte(len(key))}, key...)) {
			found = append(found, key)
		}
	}
	return found
}
