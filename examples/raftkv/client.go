package raftkv

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"

	"github.com/cairndb/cairn/client"
)

// Client sends each request to the leader of its key's shard. It is safe for concurrent use.
type Client struct{ router *client.Router }

// NewClient returns a client of the shards in a map, such as a *client.ShardMap.
func NewClient(routes client.Routes) *Client {
	router := client.NewRouter(routes)
	router.Probe = func(ctx context.Context, req client.Request, to client.Target) error {
		_, err := send(ctx, to, http.MethodGet, req.Key, "")
		return err
	}
	return &Client{router}
}

// Get returns the value of a key, or "" if it has none.
func (c *Client) Get(ctx context.Context, key string) (string, error) {
	return c.do(ctx, http.MethodGet, key, "")
}

// Put writes a value of at most 64 KiB. An empty value deletes the key. After a *client.Ambiguous, the write may still
// take effect. After any other error, it has had none.
func (c *Client) Put(ctx context.Context, key, value string) error {
	_, err := c.do(ctx, http.MethodPut, key, value)
	return err
}

func (c *Client) do(ctx context.Context, method, key, value string) (result string, _ error) {
	req := client.Request{Key: key, Idempotent: method == http.MethodGet}
	err := c.router.Do(ctx, req, func(ctx context.Context, to client.Target) (err error) {
		result, err = send(ctx, to, method, key, value)
		return err
	})
	return result, err
}

// send makes one attempt. The type of its error tells the router whether it may try another copy.
func send(ctx context.Context, to client.Target, method, key, value string) (string, error) {
	target := fmt.Sprintf("http://%s/kv/%d?key=%s", to.Endpoint, to.Shard, url.QueryEscape(key))
	req, err := http.NewRequestWithContext(ctx, method, target, strings.NewReader(value))
	if err != nil {
		return "", err
	}
	resp, err := http.DefaultClient.Do(req)
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "dial" {
		return "", &client.Unavailable{Cause: err}
	}
	if err != nil {
		return "", &client.Ambiguous{Cause: err}
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	switch {
	case resp.StatusCode == http.StatusMisdirectedRequest:
		return "", &client.NotLeader{}
	case resp.StatusCode == http.StatusBadRequest:
		return "", errors.New(string(body))
	case resp.StatusCode != http.StatusOK || err != nil:
		return "", &client.Ambiguous{Cause: errors.Join(errors.New(resp.Status), err)}
	}
	return string(body), nil
}
