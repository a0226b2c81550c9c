package rig

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// This file has the steps of the tests in which a database is dead, while its node and its agent are alive.

// BrokenProgram is what a server prints before it exits, after BreakProgram.
const BrokenProgram = "this version does not start"

// LinkPrograms gives the machine a directory with links to all programs in another, and returns its path.
func (m *Machine) LinkPrograms(from string) string {
	entries, err := os.ReadDir(from)
	m.cluster.Must(errors.Join(err, os.MkdirAll(m.Path("bin"), 0o755)))
	for _, e := range entries {
		m.cluster.Must(os.Symlink(filepath.Join(from, e.Name()), m.Path("bin/"+e.Name())))
	}
	return m.Path("bin")
}

// BreakProgram replaces a link of LinkPrograms by a version that fails at each start. Running servers are not affected.
func (m *Machine) BreakProgram(name string) (repair func()) {
	path := m.Path("bin/" + name)
	original, err := os.Readlink(path)
	script := fmt.Sprintf("#!/bin/sh\ncase $1 in --version|-V|-C) exec %s \"$@\";; esac\n"+
		"echo 'FATAL:  %s' >&2\nexit 1\n", original, BrokenProgram)
	m.cluster.Must(errors.Join(err, os.WriteFile(path+".new", []byte(script), 0o755), os.Rename(path+".new", path)))
	return func() { m.cluster.Must(errors.Join(os.Symlink(original, path+".new"), os.Rename(path+".new", path))) }
}

// Copies returns the nodes that have a copy of the cluster's shard, in order.
func (c *Cluster) Copies() []uint64 {
	c.Helper()
	var shard struct{ Copies []uint64 }
	c.Await("the copies of the shard", func() error {
		out, err := c.Try("shard", "show", c.cfg.Shard, "-o", "json")
		return errors.Join(err, json.Unmarshal([]byte(out), &shard))
	})
	return slices.Sorted(slices.Values(shard.Copies))
}

// AwaitDeadCopy waits until cairn status and cairn shard why report a copy whose program is broken.
func (c *Cluster) AwaitDeadCopy() {
	c.Helper()
	c.AwaitOutput("status", "PROBLEM", BrokenProgram)
	c.AwaitOutput("shard why "+c.cfg.Shard, "is down", BrokenProgram)
	if why := c.Cairn("shard", "why", c.cfg.Shard); strings.Contains(why, "well placed") {
		c.Errorf("a shard with a dead copy counts as well placed:\n%s", why)
	}
}

// ShortenReplaceAfter lets Cairn replace a copy that has not worked for a few seconds.
func (c *Cluster) ShortenReplaceAfter() {
	c.Helper()
	c.Cairn("policy", "set", "replace_after="+shortReplaceAfter.String())
}

// AwaitReplacement waits until exactly one of the given copies has been replaced.
func (c *Cluster) AwaitReplacement(before []uint64) {
	c.Helper()
	c.Await("the replacement of the dead copy", func() error {
		now := c.Copies()
		added := slices.DeleteFunc(slices.Clone(now), func(n uint64) bool { return slices.Contains(before, n) })
		if len(now) != len(before) || len(added) != 1 {
			return fmt.Errorf("got copies on the nodes %v, and had %v", now, before)
		}
		return nil
	})
}

// WantAlways fails unless a condition holds for several times the duration of ShortenReplaceAfter.
func (c *Cluster) WantAlways(what string, condition func() error) {
	c.Helper()
	for start := time.Now(); time.Since(start) < 4*shortReplaceAfter; Sleep(context.Background(), pollInterval) {
		if err := condition(); err != nil {
			why, _ := c.Try("shard", "why", c.cfg.Shard)
			c.Fatalf("want %s, but after %s: %v\n%s", what, time.Since(start), err, why)
		}
	}
}
