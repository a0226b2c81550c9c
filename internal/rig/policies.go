package rig

import (
	"fmt"
	"strings"

	"github.com/cairndb/cairn/internal/policytable"
)

// CheckPolicies holds the cluster's group to a column of docs/reference/policy-support.md.
func (c *Cluster) CheckPolicies(storage string) {
	c.Helper()
	group, _, _ := strings.Cut(c.cfg.Shard, "/")
	policytable.Check(c.T, storage, policytable.Group{
		Name: group,
		Run: func(args ...string) (string, bool) {
			out, err := c.Command("" /* input */, args...).CombinedOutput() // the error of Try would repeat the key
			return string(out), err == nil
		},
		AwaitStatus: func(text string) {
			c.Await("the status", func() error { return Contains(fmt.Sprint(c.Try("status")), text) })
		},
	})
}
