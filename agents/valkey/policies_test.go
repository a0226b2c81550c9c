//go:build servers

package valkey_test

import "testing"

//test:ci
func TestPoliciesAreObeyedOrRefused(t *testing.T) {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.Flags = []string{"--locality", "zone=" + m.Name}
	}
	c.start()
	c.create()
	c.Cairn("policy", "set", "balance=off")
	c.CheckPolicies("Valkey")
	banned := c.settle(0)
	c.Cairn("policy", "set", "valkey", "never_lead=+zone="+banned.Name)
	c.awaitPrimary(banned)
	c.Cairn("policy", "set", "valkey", "never_lead=default", "leaders=+zone="+banned.Name)
	c.awaitPrimary(c.others(banned)...)
}
