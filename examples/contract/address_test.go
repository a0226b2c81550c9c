package contract_test

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard"
)

func TestLeaderLearnsNewAddressOfFollower(t *testing.T) {
	d := newDatabase(t, 3, client.ShardGroupOptions{})
	leader, followers, _ := d.roles()
	moved := followers[0]
	d.kill(moved)
	moved.endpoint = freeport.Address(t)
	d.start(moved)
	d.await("the leader's storage has the new address", func() bool {
		return slices.ContainsFunc(d.storages[leader].with(nil).latest.Members, func(m shard.Member) bool {
			return m.Endpoint == moved.endpoint
		})
	})
}
