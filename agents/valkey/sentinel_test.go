package valkey

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// TestSentinelDialogue shows the bytes on the wire, with | in place of each CRLF.
func TestSentinelDialogue(t *testing.T) {
	var primary tasks.Guarded[string]
	setPrimary := func(address string) { primary.Update(func(p *string) { *p = address }) }
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	m := &machine{cfg: Config{Config: supervisor.Config{Group: "kv", Listen: "a:1"}, Sentinel: "a:26379"}}
	m.settings.Store(merge(nil, "", Document{}))
	s := startSentinel(listener, m, func() []supervisor.Route {
		return []supervisor.Route{{Shard: 1, Epoch: 7, Primary: primary.Load(), Voters: []string{"a:2", "b:2"}}}
	})
	defer s.close()
	conn, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	exchange := func(request, want string) {
		t.Helper()
		_ = conn.SetDeadline(time.Now().Add(time.Minute))
		fmt.Fprintf(conn, "%s\r\n", request)
		got := make([]byte, len(strings.ReplaceAll(want, "|", "\r\n")))
		_, err := io.ReadFull(conn, got)
		if text := strings.ReplaceAll(string(got), "\r\n", "|"); text != want {
			t.Fatalf("%s: got %q, %v, want %q", request, text, err, want)
		}
	}

	exchange("AUTH anything", "+OK|")
	exchange("SENTINEL get-master-addr-by-name kv/1", "*-1|") // the agent is cut off
	exchange("SENTINEL masters", "*0|")
	exchange("SENTINEL master kv/1", "-ERR No such master with that name|")
	exchange("PSUBSCRIBE *", "*3|$10|psubscribe|$1|*|:1|")
	exchange("PING", "*2|$4|pong|$0||")
	setPrimary("a:2")
	exchange("", "*4|$8|pmessage|$1|*|$14|+switch-master|$12|kv/1 a 2 a 2|")
	exchange("", "*4|$8|pmessage|$1|*|$6|+slave|$24|slave b:2 b 2 @ kv/1 a 2|")
	exchange("HELLO 3", "%6|$6|server|$5|redis|$7|version|$5|7.2.4|$5|proto|:3|$2|id|:1|$4|mode|$8|sentinel|"+
		"$7|modules|*0|")
	setPrimary("b:2")
	exchange("", ">4|$8|pmessage|$1|*|$14|+switch-master|$12|kv/1 a 2 b 2|")
	exchange("", ">4|$8|pmessage|$1|*|$6|+slave|$24|slave a:2 a 2 @ kv/1 b 2|")
	exchange("PUNSUBSCRIBE", ">3|$12|punsubscribe|$1|*|:0|")
	exchange("SENTINEL GET-PRIMARY-ADDR-BY-NAME kv/1", "*2|$1|b|$1|2|")
	exchange("SENTINEL get-master-addr-by-name kv", "_|") // this node has no copy of shard 0
	exchange("SENTINEL sentinels kv/1", "*1|%5|$4|name|$7|b:26379|$2|ip|$1|b|$4|port|$5|26379|$5|runid|$0||"+
		"$5|flags|$8|sentinel|")
	exchange("SENTINEL slaves kv/1", "*1|%11|$4|name|$3|a:2|$2|ip|$1|a|$4|port|$1|2|$5|runid|$0||"+
		"$5|flags|$25|s_down,slave,disconnected|$13|role-reported|$5|slave|$18|master-link-status|$3|err|"+
		"$11|master-host|$1|b|$11|master-port|$1|2|$14|slave-priority|$3|100|$17|slave-repl-offset|$1|0|")
	exchange("*1\r\n$99999999999", "-ERR Protocol error|")
}

// A follower's agent notices only with its next request that the primary has changed. A client asks sooner.
func TestSentinelNamesNoFormerPrimary(t *testing.T) {
	primary := newPrimary(t)
	for address, want := range map[string]int{
		primary.copyAt(5).Leader.Endpoint:              1,
		newReplicaAt(t, 100).copyAt(5).Leader.Endpoint: 0,
		freeport.Address(t):                            0,
	} {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		primary.must(err)
		s := startSentinel(listener, primary.machine, func() []supervisor.Route {
			return []supervisor.Route{{Shard: 1, Primary: address, Voters: []string{address}}}
		})
		// A server that is slow to answer is still named, so a busy machine may need several attempts.
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		err = tasks.Poll(ctx, func() (bool, error) {
			return len(s.answer(ctx, []string{"masters"}).([]any)) == want, nil
		})
		if err != nil {
			t.Errorf("%s: want %d primaries in the answer: %v", address, want, err)
		}
		cancel()
		s.close()
	}
}

// A command that was read is encoded to bytes that are read as the same command.
func FuzzReadCommand(f *testing.F) {
	f.Add("*2\r\n$4\r\nPING\r\n$0\r\n\r\n")
	f.Add("sentinel masters\n")
	f.Add("*1\r\n\r\n")
	f.Add("*1\r\n$9223372036854775807\r\n")
	f.Fuzz(func(t *testing.T, input string) {
		command, err := readCommand(bufio.NewReader(strings.NewReader(input)))
		if err != nil || !strings.HasPrefix(input, "*") {
			return
		}
		var words []any
		for _, word := range command {
			words = append(words, word)
		}
		again, err := readCommand(bufio.NewReader(strings.NewReader(string(appendReply(nil, 2, words)))))
		if err != nil || !slices.Equal(again, command) {
			t.Errorf("got %q, %v, want %q", again, err, command)
		}
	})
}
