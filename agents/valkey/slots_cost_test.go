//go:build servers

package valkey_test

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/cairndb/cairn/agents/valkey"
)

var countInstructions = flag.Bool("instructions", false, "count the instructions of requests with valgrind")

// busyTurn is the number of requests in a turn of a busy server.
const busyTurn = 32

// costedRequests are sent with another key in the place of each %[1]s. The aim is the cost of a native cluster.
// A request that misses it has the percentage by which it may, so that the test still notices a regression.
var costedRequests = []struct {
	lines       string
	missPercent int
}{
	{"GET %[1]s", 0},
	{"SET %[1]s value", 0},
	{"MSET {%[1]s}1 value {%[1]s}2 value", 0},
	{"EVAL return_server.call('get',KEYS[1]) 1 %[1]s", 0},
	{"ZUNIONSTORE {%[1]s}3 1 {%[1]s}4", 1},
	{"MULTI\nSET %[1]s value\nGET %[1]s\nEXEC", 2},
	{"XREAD STREAMS stream:%[1]s 0", 9},
}

// TestSlotsCostAsMuchAsNativeCluster counts the instructions of a request in the server's process. Cairn's figure
// includes the check of the lease, which a native cluster does not have. Both servers own all slots.
//
// The fence also costs about 1,000 instructions in each turn of the event loop, with or without slots. So the test only
// reports the figures of shorter pipelines, where a turn has few requests.
func TestSlotsCostAsMuchAsNativeCluster(t *testing.T) {
	if !*countInstructions {
		t.Skip("needs -instructions")
	}
	wrapper := func(dir string) []string {
		return []string{
			"valgrind", "--tool=callgrind", "--callgrind-out-file=" + filepath.Join(dir, "counts"),
			"--dump-before=lastsaveCommand",
			"--toggle-collect=serverCron", "--toggle-collect=clientsTimeProc", "--collect-atstart=yes",
		}
	}
	cairnDir, nativeDir := t.TempDir(), t.TempDir()
	if _, err := exec.LookPath("valgrind"); err != nil {
		t.Fatal(err)
	}
	cairn := startWrappedServer(t, wrapper(cairnDir), "--databases", "1")
	cairn.must(cairn.asAgent("CAIRN.SLOTS", 0, 1, cairn.address, valkey.ServerID(cairn.address), cairn.mapPath()))
	cairn.setUser("default", "")
	cairn.lead(1)
	native := startNative(t, wrapper(nativeDir)...)
	native.must(native.conn.Do("CLUSTER", "ADDSLOTSRANGE", 0, 16383))
	native.awaitReply("cluster_state:ok", "CLUSTER", "INFO")

	table := "\n| request | pipeline | Cairn | native | ratio |\n|---|---|---|---|---|\n"
	for _, request := range costedRequests {
		for _, pipeline := range []int{1, 8, busyTurn} {
			got := cost(cairn, cairnDir, request.lines, pipeline)
			want := cost(native, nativeDir, request.lines, pipeline)
			name := strings.Fields(request.lines)[0]
			ratio := float64(got) / float64(want)
			table += fmt.Sprintf("| %s | %d | %d | %d | %.2f |\n", name, pipeline, got, want, ratio)
			if limit := want + want*request.missPercent/100; got > limit && pipeline == busyTurn {
				t.Errorf("%s in pipelines of %d: got %d instructions, want at most %d", name, pipeline, got, limit)
			}
		}
	}
	t.Log(table)
}

// cost returns the instructions for a request, without the server's periodic work. It takes the least of several
// rounds, because that work also adds turns. Valgrind writes its counts to dir at each LASTSAVE, and resets them.
func cost(s *server, dir, request string, pipeline int) (least int) {
	const rounds, requests = 5, 320
	conn := s.dial()
	defer conn.Close()
	for round := range rounds {
		s.must(conn.Do("LASTSAVE"))
		for first := 0; first < requests; first += pipeline {
			for i := range pipeline {
				for line := range strings.Lines(fmt.Sprintf(request, fmt.Sprint("user:", 100_000+first+i))) {
					args := lineArguments(line)
					s.must(nil, conn.Send(args[0].(string), args[1:]...))
				}
			}
			replies, err := conn.Do("") // flushes the commands, and returns all replies
			if text := formatReply(replies, err); strings.Contains(text, "-") {
				s.Fatalf("%s: got %s", request, text)
			}
		}
		s.must(conn.Do("LASTSAVE"))
		if count := takeLatestCount(s, dir) / requests; round == 0 || count < least {
			least = count
		}
	}
	return least
}

// takeLatestCount returns the instructions in the later of two files that valgrind has written, and deletes both.
func takeLatestCount(s *server, dir string) (count int) {
	files, _ := filepath.Glob(filepath.Join(dir, "counts.*")) // the pattern is valid
	latest := 0
	for _, file := range files {
		text, err := os.ReadFile(file)
		s.must(nil, err)
		s.must(nil, os.Remove(file))
		summary := regexp.MustCompile(`(?m)^summary: (\d+)`).FindSubmatch(text)
		if part, _ := strconv.Atoi(filepath.Ext(file)[1:]); part > latest && summary != nil {
			latest = part
			count, _ = strconv.Atoi(string(summary[1]))
		}
	}
	if count == 0 {
		s.Fatalf("valgrind has written no counts to %s", dir)
	}
	return count
}
