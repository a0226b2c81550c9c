package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
)

// TestSplitAndMergeCommands checks the commands on a group whose shards no longer have the ids 0 to n-1.
func TestSplitAndMergeCommands(t *testing.T) {
	t.Parallel()
	c := startDatabase(t, "orders", "orders", "orders", "orders")
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput(`orders +1 .* key\nexit 0`, "shard-group create orders --partition key --wait")
	c.wantOutput("exit 0", "shard move orders/0 --to db1,db2,db3 --leader db1 --wait")
	c.shardKV("put", "zebra", "striped")

	c.wantOutput(`would start the split of orders/0 into:\n.*\n\(new\) +- +m\n\(new\) +m +-\n`,
		"shard split orders/0 --key m --dry-run --wait")
	c.wantOutput(`(?s)"to": .*"shard": null.*"dry_run": true`, "shard split orders/0 --key m --dry-run -o json")
	c.wantOutput(`completed the split of orders/0 into:\n.*\norders/1 +- +m\norders/2 +m +-\nexit 0`,
		"shard split orders/0 --key m --wait")
	c.wantOutput(`(?s)"shard": 4,\s+"start": "f\\\\xff".*"state": "done"`,
		"shard split orders/1 --hex 66ff --wait -o json")

	for _, step := range [][2]string{
		{"shard ls orders", `END\norders/3 +led .* - +f\\xff\norders/4 +led .* m\norders/2 +led .* m +-\nexit 0`},
		{"shard-group ls", `orders +3 .* key`},
		{"shard-group show orders", `(?s)3, 0 without a leader.*partition +key`},
		{"status", `(?s)orders +3 +0 .*No problems`},
		{"status --ranges", `(?s)orders/3 .*exit 0`},
		{"shard show orders/4", `(?s)created by +split of orders/1: \w.*shard-split +orders/1`},
		{"shard why orders/2", `(?s)^shard +orders/2,.*span +from m to the end.*created by.*size and load`},
		{"range show orders/4", `(?s)orders/4.*exit 0`},
		{"events --all --shard orders/0", `shard-split +orders/0 .*orders/1 and orders/2`},
		{"events --shard orders/0", `2 splits in orders; the latest: orders/1: split at .* into orders/3 and orders/4`},
		{"shard transfer orders/4 --to db2", "of orders/4 from db1 to db2"},
		{"policy set --shard orders/4 leaders=~zone=a --dry-run", "exit 0"},
		{"shard pause orders/4", "orders/4 is paused"},
		{"shard split orders/4 --key h", `paused.*\nexit 1`},
		{"shard resume orders/4", "orders/4 is resumed"},
		{"shard show orders/1", `orders/3 and orders/4.*\nexit 1`},
		{"shard why orders/1", `orders/3 and orders/4.*\nexit 1`},
		{"shard split orders/99", `cairn shard ls orders.*\nexit 1`},
		{"shard split orders/2 --key a", `"a".*\nexit 1`},
		{"shard split orders/2 --key m", `"m".*\nexit 1`},
		{"shard merge orders/2", `no right neighbor.*\nexit 1`},
		{"shard split orders/2 --key=", `(?s)key is empty.*exit 2`},
		{"shard split orders/2 --hex xyz", `(?s)hexadecimal.*exit 2`},
		{"debug check", "no inconsistencies"},
	} {
		c.wantOutput(step[1], step[0])
	}
	out, err := run(time.Minute, "__complete", "shard", "merge", "--host", c.procs[0].addr, "")
	if !strings.Contains(out, "orders/2\tfrom m to the end\n") || strings.Contains(out, "orders/0") {
		t.Errorf("completion: got %q, %v; want the present shards with their spans", out, err)
	}

	c.wantOutput("exit 0", "shard move orders/4 --to db2,db3,db4 --wait")
	c.wantOutput(`(?s)would start the merge of orders/4 and orders/2.*move`, "shard merge orders/4 --dry-run")
	c.wantOutput(`completed the merge of orders/4 and orders/2 into:\n.*\norders/5 +f\\xff +-\nexit 0`,
		"shard merge orders/4 --wait")
	if got := c.shardKV("get", "zebra"); got != "striped" {
		t.Errorf("after the merge: got %q, want striped", got)
	}
}

func TestCommandsReportSlowAndCancelledCuts(t *testing.T) {
	t.Parallel()
	c := startPartitioned(t, 3, "--partition key")
	c.must("shard split orders/0 --key n1 --wait")
	c.wantOutput(`split at "n1"`, "events --kind shard-split") // the key is not the node db1
	c.storages[2].fault.Store(&storageFault{method: "PrepareCut", before: func(ctx context.Context) error {
		select {
		case <-time.After(8 * time.Second):
		case <-ctx.Done():
		}
		return errors.New("disk full")
	}})
	c.wantOutput(`waiting for the split of orders/1: .*db3.*\n.*was cancelled.*db3.*disk full.*\nexit 4`,
		"shard split orders/1 --wait")
	c.wantOutput(`cancelled +split of orders/1: .*disk full`, "shard why orders/1")

	c.wantOutput(`stopped waiting \(--timeout 1s exceeded\).*may still complete.*\nexit 5`,
		"shard merge orders/1 --wait --timeout 1s")
	for _, command := range []string{"why orders/1", "why orders/2", "show orders/2"} {
		c.wantOutput(`in progress +merge of orders/1 and orders/2.*db3`, "shard "+command)
	}
}

func TestSplitOfHashGroupByCommandAndREST(t *testing.T) {
	t.Parallel()
	c := startDatabase(t, "orders", "orders", "orders")
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput("orders +1 .* hash", "shard-group create orders --partition hash --wait")
	c.wantOutput(fmt.Sprintf(`new\) +%#x +-`, client.Hash("tenant")), "shard split orders/0 --key tenant --dry-run")
	c.wantOutput(`new\) +0x3800000000000000 +-`, "shard split orders/0 --hex 38 --dry-run")

	c.background(shardKV(), "load --hot 1m --group orders --cairn "+c.procs[0].addr)
	awaitBands := func(want string) {
		t.Helper()
		c.eventually(time.Minute, func() error {
			var load struct{ Bands []struct{ Shard int } }
			mustDo(t, json.Unmarshal([]byte(c.callREST(http.MethodGet, "shard-groups/orders/load", "")), &load))
			shards := map[int]bool{}
			for _, b := range load.Bands {
				shards[b.Shard] = true
			}
			if got := fmt.Sprint(shards); got != want {
				return fmt.Errorf("got load for the shards %s, want %s", got, want)
			}
			return nil
		})
	}
	awaitBands("map[0:true]")
	state := c.callREST(http.MethodPost, "shard-groups/orders/shards/0/split", "{}")
	c.eventually(time.Minute, func() error {
		state = c.callREST(http.MethodPost, "reshards/await", state)
		if !strings.Contains(state, "STATE_DONE") {
			return fmt.Errorf("got %s, want a completed split", state)
		}
		return nil
	})
	awaitBands("map[0:true 1:true 2:true]")
}

// callREST sends a request that must succeed to the first node, and returns the body of the response.
func (c *cluster) callREST(method, path, body string) string {
	c.t.Helper()
	req, err := http.NewRequest(method, "http://"+c.procs[0].addr+"/api/v1/"+path, strings.NewReader(body))
	mustDo(c.t, err)
	req.Close = true
	resp, err := http.DefaultClient.Do(req)
	mustDo(c.t, err)
	defer resp.Body.Close()
	got, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		c.t.Fatalf("%s %s: got status %d, %s, %v; want 200", method, path, resp.StatusCode, got, err)
	}
	return string(got)
}
