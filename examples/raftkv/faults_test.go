//go:build servers

package raftkv_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/faulttest"
)

// TestFaults injects each single fault into the machine of the leader. make test-servers SUITE=raftkv runs it.
func TestFaults(t *testing.T) {
	program := faulttest.Build(t, "github.com/cairndb/cairn/examples/raftkv/cmd/raftkv")
	var sent sync.Map
	faulttest.Run(t, faulttest.Config{
		Port:   7500,
		Data:   "data/shard-*",
		Create: []string{"--replication", "self-electing"},
		Pause:  100 * time.Millisecond, // each number costs a request in each read
		Select: "^[a-z-]+/leader$",
		Embedded: func(m faulttest.Machine, n faulttest.Node) ([]string, error) {
			return []string{
				program, "serve", "--dir", m.Dir, "--listen", m.IP + ":7500", "--group", faulttest.Group, "--insecure",
				"--name", n.Name, "--store", n.Store, "--cairn", n.Listen, "--join", strings.Join(n.Join, ","),
				"--zone", n.Zone, fmt.Sprint("--replace-lost=", n.ReplaceLost),
			}, nil
		},
		Dial: func(m faulttest.Machine, id shard.ID) (faulttest.Client, error) {
			return &setClient{
				url:  fmt.Sprintf("http://%s:7500/kv/%d?key=", m.IP, id),
				http: http.Client{Transport: &http.Transport{MaxConnsPerHost: readers, MaxIdleConnsPerHost: readers}},
				sent: &sent,
			}, nil
		},
	})
}

// readers is the number of requests that one read sends at a time.
const readers = 32

var errNotLeader = errors.New("the member does not lead")

// setClient stores each number as a key. raftkv cannot list its keys, so a read asks for each number that any client
// has sent, unless a follower has refused it.
type setClient struct {
	url  string
	http http.Client
	sent *sync.Map // has the numbers as its keys
}

func (c *setClient) Write(ctx context.Context, number int64) (confirmed bool, _ error) {
	c.sent.Store(number, nil)
	_, err := c.send(ctx, http.MethodPut, number, "x")
	if errors.Is(err, errNotLeader) {
		c.sent.Delete(number)
	}
	return true, err
}

func (c *setClient) Read(ctx context.Context, from, to int64) (numbers []int64, _ error) {
	if _, err := c.send(ctx, http.MethodGet, from, ""); err != nil { // a follower must fail even if no number is left
		return nil, err
	}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var wg sync.WaitGroup
	var mu sync.Mutex
	for key := range c.sent.Range {
		if number := key.(int64); from <= number && number < to {
			wg.Go(func() {
				value, err := c.send(ctx, http.MethodGet, number, "")
				mu.Lock()
				defer mu.Unlock()
				if err != nil {
					fail(err)
				} else if value != "" {
					numbers = append(numbers, number)
				}
			})
		}
	}
	wg.Wait()
	return numbers, context.Cause(ctx)
}

func (c *setClient) send(ctx context.Context, method string, number int64, value string) (string, error) {
	req, err := http.NewRequestWithContext(ctx, method, fmt.Sprint(c.url, number), strings.NewReader(value))
	if err != nil {
		return "", err
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	switch resp.StatusCode {
	case http.StatusOK:
		return string(body), err
	case http.StatusMisdirectedRequest:
		return "", errNotLeader
	}
	return "", fmt.Errorf("%s: %s", resp.Status, body)
}

func (c *setClient) Close() error {
	c.http.CloseIdleConnections()
	return nil
}
