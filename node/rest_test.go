package node

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/node/maintenance"
	"github.com/cairndb/cairn/node/rest"
)

// openREST sends a request such as "GET status" to the first node. header has pairs of name and value.
func (c *testCluster) openREST(request, body string, header ...string) *http.Response {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Minute)
	c.t.Cleanup(cancel)
	method, path, _ := strings.Cut(request, " ")
	req, err := http.NewRequestWithContext(ctx, method,
		"http://"+c.cfgs[0].Listen+rest.Prefix+path, strings.NewReader(body))
	check(c.t, err)
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	req.Host = req.Header.Get("Host")
	resp, err := (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}).Do(req)
	check(c.t, err)
	return resp
}

// wantREST repeats a request until the response has this status and its body contains part. It returns the body.
func (c *testCluster) wantREST(request, body string, code int, part string, header ...string) (got []byte) {
	c.t.Helper()
	c.eventually(fmt.Sprintf("%s %s %q", request, body, header), func() (err error) {
		resp := c.openREST(request, body, header...)
		defer resp.Body.Close()
		if got, err = io.ReadAll(resp.Body); err != nil || resp.StatusCode != code ||
			!strings.Contains(string(got), part) {
			return fmt.Errorf("got %d %.500s, %v, want %d with %s", resp.StatusCode, got, err, code, part)
		}
		return nil
	})
	return got
}

func TestREST(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 1, Config{})
	c.startAll()
	const cordon = `{"change":"NODE_CHANGE_CORDON"}`
	c.wantREST("POST nodes/1/change?dry_run=true", cordon, 200, `"cordoned":true`)
	c.wantREST("POST nodes/1/change?dryrun=true", cordon, 400,
		`"next":"see the fields at /api/v1/docs#Cluster_ChangeNode"`)
	c.wantREST("POST nodes/1/change", cordon, 403, "PERMISSION_DENIED", "Origin", "http://elsewhere.example")
	// Another port of localhost.
	c.wantREST("POST nodes/1/change", cordon, 403, "PERMISSION_DENIED", "Sec-Fetch-Site", "same-site")
	c.wantREST("POST nodes/1/change", cordon, 403, "host name", "Host", "rebound.example",
		"Origin", "http://rebound.example", "Sec-Fetch-Site", "same-origin")
	c.wantREST("GET nodes", "", 403, "host name", "Host", "rebound.example")
	c.wantREST("GET nodes/1/change", cordon, 405, `"next":"use POST"`)
	c.wantREST("GET nodes", "", 200, `"cordoned":false`, "Host", "localhost:7400")
	c.wantREST("POST nodes/1/change", cordon, 200, `"cordoned":true`, "Origin", "http://"+c.cfgs[0].Listen)
	c.wantREST("GET nodes", "", 200, `"cordoned":true`)

	c.wantREST("GET nothing", "", 404, `"next":"see /api/v1/docs"`)
	c.wantREST("GET docs", "", 200, "<h1>Cairn REST API</h1>")
	c.wantREST("GET ranges/999/explain", "", 404,
		`"message":"range r999 does not exist","next":"list ranges with cairn range ls"`)
	c.wantREST("GET operations/999/watch", "", 404, `"code":"NOT_FOUND"`)
	c.wantREST("POST check", "", 200, "}\n\nevent: end\n")

	for _, request := range []string{"POST snapshot", "POST recovery/snapshot"} {
		file := filepath.Join(t.TempDir(), "snapshot")
		check(t, os.WriteFile(file, c.wantREST(request, "", 200, ""), 0o600))
		if _, err := maintenance.Inspect(file); err != nil {
			t.Errorf("%s: got %v, want a valid snapshot", request, err)
		}
	}
}

// TestRESTFollowsEvents: a stream has new events, continues after its last id, and ends when the node stops.
func TestRESTFollowsEvents(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 1, Config{StopTimeout: time.Minute})
	c.startAll()
	follow := func(lastID string) *bufio.Reader {
		// This request needs no quorum, so it is not retried.
		resp := c.openREST("GET events?filter.kinds=KIND_CALLED", "", "Accept",
			"text/event-stream", "Last-Event-ID", lastID)
		t.Cleanup(func() { _ = resp.Body.Close() })
		return bufio.NewReader(resp.Body)
	}
	// until returns the lines of a stream up to one that contains text, and the last id.
	until := func(stream *bufio.Reader, text string) (lines, id string) {
		for !strings.Contains(lines, text) {
			line, err := stream.ReadString('\n')
			if err != nil {
				t.Fatalf("got %v after %q, want %q", err, lines, text)
			}
			if data, ok := strings.CutPrefix(line, "data: "); ok && !json.Valid([]byte(data)) {
				t.Fatalf("got %q, want JSON", data)
			}
			if value, ok := strings.CutPrefix(line, "id: "); ok {
				id = strings.TrimSpace(value)
			}
			lines += line
		}
		return lines, id
	}
	stream := follow("")
	c.wantREST("PUT users/alice/roles/viewer", "", 200, "")
	c.wantREST("PATCH limits", `{"limits":{"watches":5}}`, 200, "")
	_, id := until(stream, "SetLimits")
	c.wantREST("DELETE users/alice", "", 200, "")
	resumed := follow(id)
	if lines, _ := until(resumed, "RemoveUser"); strings.Contains(lines, "GrantRole") {
		t.Errorf("got %s, want only the events after %s", lines, id)
	}
	c.stop(0)
	until(resumed, "event: failure")
}
