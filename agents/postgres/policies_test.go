//go:build servers

package postgres_test

import "testing"

//test:ci
func TestPoliciesAreObeyedOrRefused(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.Flags = []string{"--locality", "zone=" + m.Name} })
	c.Cairn("policy", "set", "balance=off")
	c.CheckPolicies("PostgreSQL")
	banned := c.healthy()
	c.Cairn("policy", "set", "pg", "never_lead=+zone="+banned.Name)
	c.successor(banned)
	c.Cairn("policy", "set", "pg", "never_lead=default", "leaders=+zone="+banned.Name)
	c.Await("the preferred primary", func() error { return banned.check("/primary") })
}
