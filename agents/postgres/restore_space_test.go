//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// One segment of WAL creates more data than the disk has room for, and the agent does not see that happen.
func TestRestoreLeavesRoomWhileAgentIsStopped(t *testing.T) {
	t.Parallel()
	for name, signal := range map[string]syscall.Signal{"paused": syscall.SIGSTOP, "killed": syscall.SIGKILL} {
		t.Run(name, func(t *testing.T) { stopAgentDuringReplay(t, signal) })
	}
}

func stopAgentDuringReplay(t *testing.T, signal syscall.Signal) {
	c := newCluster(t, 1)
	m := c.machines[0]
	disk := m.ownDir("pg")
	if _, err := rig.Output(exec.Command("mount", "-t", "tmpfs", "-o", "size=2g,mode=700", "tmpfs", disk)); err != nil {
		t.Skip("SKIPPED: needs the right to mount:", err)
	}
	c.Cleanup(func() { c.Must(exec.Command("umount", "--lazy", disk).Run()) })
	c.Must(exec.Command("chown", superuser(), disk).Run())
	gate, tool := filepath.Join(c.Dir, "gate"), filepath.Join(c.Dir, "pgbackrest")
	c.Must(os.WriteFile(tool, []byte(`#!/bin/sh
		case $PWD in *.cairn-staged) while [ -e `+gate+` ]; do sleep 0.1; done; esac
		exec pgbackrest "$@"`), 0o755))
	section := c.backupSection()
	section["pgbackrest"].(map[string]any)["cmd"] = tool
	m.config["backup"] = section
	m.start()
	c.create("replicas=1")
	c.primary().backUp()
	const databases, freeMiB = 50, 330 // each has 7 MiB
	for i := range databases {
		m.exec(fmt.Sprintf("create database d%d strategy file_copy", i))
	}
	for i := range databases {
		m.exec(fmt.Sprintf("drop database d%d", i))
	}
	free := func() int64 {
		var space syscall.Statfs_t
		c.Must(syscall.Statfs(disk, &space))
		return int64(space.Bavail) * int64(space.Bsize)
	}
	ballast := fmt.Sprint(free() - freeMiB<<20)
	c.Must(exec.Command("fallocate", "-l", ballast, m.Path("pg/ballast")).Run())

	c.Must(os.WriteFile(gate, nil, 0o644))
	c.Cairn("shard", "restore", "pg/0", "--latest")
	pidFile := m.awaitFiles("pg/0/data.cairn-staged/postmaster.pid", 1)[0]
	resumeNode := m.Suspend(rig.Node) // it would start another agent
	m.Signal(rig.Agent, signal)
	c.Must(os.Remove(gate))
	c.Await("the end of the staged server", func() error {
		if _, err := os.Stat(pidFile); err == nil {
			return errors.New("it still runs")
		}
		return nil
	})
	if left := free(); left < 16<<20 {
		t.Errorf("got %d MiB of free space, want room for a segment of the running server", left>>20)
	}
	m.Signal(rig.Agent, syscall.SIGCONT)
	resumeNode()
	c.AwaitOutput("op ls --all", "would fill the disk")
	m.awaitFiles("pg/0/data.*", 0)
	c.primary().exec("create table t ()")
}
