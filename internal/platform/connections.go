package platform

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"strconv"
	"strings"
)

// Connection is one end of a TCP connection over IPv4.
type Connection struct{ LocalPort, RemotePort int }

// ConnectionOwners returns the open connections of this machine. The value is the process among pids that has the
// connection, or 0 for another process. The list is no snapshot, so it may miss a connection while others come and go.
// It needs Linux, but no privileges for the user's own processes.
func ConnectionOwners(pids []int) (map[Connection]int, error) {
	if runtime.GOOS != "linux" {
		return nil, errors.New("only Linux tells which process has opened a connection")
	}
	ownerOfLink := map[string]int{}
	for _, pid := range pids {
		dir := fmt.Sprintf("/proc/%d/fd/", pid)
		files, _ := os.ReadDir(dir) // a process that has just ended has no connections
		for _, f := range files {
			if link, err := os.Readlink(dir + f.Name()); err == nil {
				ownerOfLink[link] = pid
			}
		}
	}
	table, err := os.ReadFile("/proc/net/tcp")
	if err != nil {
		return nil, err
	}
	const local, remote, inode = 1, 2, 9 // columns of the table
	owners := map[Connection]int{}
	for line := range strings.Lines(string(table)) {
		if row := strings.Fields(line); len(row) > inode && row[inode] != "0" { // 0: the socket was closed
			owners[Connection{hexPort(row[local]), hexPort(row[remote])}] = ownerOfLink["socket:["+row[inode]+"]"]
		}
	}
	delete(owners, Connection{}) // the heading
	return owners, nil
}

// hexPort returns the port of an address such as 0100007F:1CE8, or 0.
func hexPort(address string) int {
	_, digits, _ := strings.Cut(address, ":")
	port, _ := strconv.ParseUint(digits, 16, 16)
	return int(port)
}
