//go:build servers

package etcd_test

import "testing"

//test:ci
func TestPoliciesAreObeyedOrRefused(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	for _, m := range c.unstarted {
		m.Flags = []string{"--locality", "zone=" + m.Name}
	}
	for range 3 {
		c.startAgent(c.add())
	}
	c.AwaitOutput("policy set balance=off")
	c.AwaitOutput("shard-group create kv --shards 1 --replication self-electing")
	defer c.write()()
	_, followers := c.settle("the members agree")
	c.CheckPolicies("etcd")
	c.Cairn("policy", "set", "failover_after=3s")
	c.AwaitOutput("status", "does not obey failover_after")
	c.Cairn("policy", "set", "kv", "leaders=+zone="+followers[0].Name)
	c.Await("the preferred member leads", func() error {
		leader, _ := c.settle("the leader is published")
		return unless(leader == followers[0], "%s leads, want %s", leader.Name, followers[0].Name)
	})
}
