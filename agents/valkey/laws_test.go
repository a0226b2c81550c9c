//go:build servers

package valkey_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
)

// This file connects shard 0 to the laws of package rig. A row is a key, or a set's key and a member with a space
// between them.

// rowsOf returns the rows that a command adds.
func rowsOf(command string, args ...any) (rows []string) {
	switch command {
	case "SET":
		rows = append(rows, fmt.Sprint(args[0]))
	case "SADD":
		for _, member := range args[1:] {
			rows = append(rows, fmt.Sprint(args[0], " ", member))
		}
	}
	return rows
}

// keyspace implements rig.Database.
type keyspace struct{ cluster *cluster }

func (k keyspace) Read(_ context.Context, m *rig.Machine, rows []string) (found []string, isPrimary bool, _ error) {
	config := k.cluster.machines[slices.Index(k.cluster.Machines, m)].config
	conn, err := k.cluster.dialServer(config["listen"].(string))
	if err != nil {
		return nil, false, err
	}
	defer conn.Close()
	hello, err := conn.Do("HELLO") // unlike INFO, every user may run it
	if err != nil || !strings.Contains(fmt.Sprintf("%s", hello), "role master") {
		return nil, false, err
	}
	found, err = findRows(conn, rows)
	return found, true, err
}

// Search lets a server load a copy of a snapshot, or of the append-only files that a manifest lists.
func (k keyspace) Search(file string, rows []string) (found []string) {
	isJournal := filepath.Ext(file) == ".manifest"
	if !isJournal && filepath.Ext(file) != ".rdb" {
		return nil
	}
	dir, err := os.MkdirTemp(k.cluster.Dir, "search")
	k.cluster.Must(err)
	socket := filepath.Join(dir, "socket")
	cmd := exec.Command(filepath.Join(binDir, "valkey-server"), "--port", "0", "--unixsocket", socket, "--save", "")
	cmd.Dir = dir
	source, target := file, "dump.rdb"
	if isJournal {
		source, target = filepath.Dir(file), "appendonlydir"
		cmd.Args = append(cmd.Args, "--appendonly", "yes")
	}
	if exec.Command("cp", "-r", source, filepath.Join(dir, target)).Run() != nil {
		return nil // a server has removed the file
	}
	server, err := rig.Start(cmd, filepath.Join(dir, "log"))
	k.cluster.Must(err)
	defer server.Stop(syscall.SIGKILL)
	k.cluster.Await("the loading of "+file, func() error {
		if !server.Running() {
			return nil // the file is damaged, so it has no rows
		}
		conn, err := redis.Dial("unix", socket)
		if err != nil {
			return err
		}
		defer conn.Close()
		found, err = findRows(conn, rows)
		return err
	})
	return found
}

func findRows(conn redis.Conn, rows []string) (found []string, err error) {
	for _, row := range rows {
		if key, member, isMember := strings.Cut(row, " "); isMember {
			err = errors.Join(err, conn.Send("SISMEMBER", key, member))
		} else {
			err = errors.Join(err, conn.Send("EXISTS", key))
		}
	}
	answers, readErr := redis.Ints(conn.Do("")) // flushes the commands, and returns all replies
	for i, answer := range answers {
		if answer == 1 {
			found = append(found, rows[i])
		}
	}
	return found, errors.Join(err, readErr)
}
