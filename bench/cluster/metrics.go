package cluster

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/cairndb/cairn/bench/load"
)

// Usage returns the total resource usage of the nodes. It fails if a node has ended.
func (c *Cluster) Usage() (Usage, error) {
	var pids []int
	for _, node := range c.Nodes {
		pids = append(pids, node.PID())
	}
	usage, err := UsageOf(pids...)
	return usage, cmp.Or(c.checkProcesses(), err)
}

// CPUSeconds returns the total CPU time of the nodes.
func (c *Cluster) CPUSeconds() (float64, error) {
	usage, err := c.Usage()
	return usage.CPUSeconds, err
}

// BytesWritten returns the number of bytes that the nodes have written to the disk.
func (c *Cluster) BytesWritten() (float64, error) {
	usage, err := c.Usage()
	return usage.Written, err
}

// Syncs returns the number of times that the nodes have synced a file.
func (c *Cluster) Syncs() (total float64, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	for _, node := range c.Nodes {
		syncs, err := c.System.syncs(ctx, node)
		if err != nil {
			return 0, err
		}
		total += syncs
	}
	return total, nil
}

// SaveProfiles takes CPU profiles of all running nodes at once, and writes them to PREFIX-node1.pprof and so on.
func (c *Cluster) SaveProfiles(ctx context.Context, length time.Duration, prefix string) error {
	nodes, seconds := c.Running(), max(1, int(length.Seconds()))
	return load.ForEach(ctx, len(nodes), len(nodes), func(ctx context.Context, i int) error {
		url := fmt.Sprintf("http://%s/debug/pprof/profile?seconds=%d", c.System.profileAddress(nodes[i]), seconds)
		profile, err := Fetch(ctx, http.MethodGet, url, "")
		if err != nil {
			return err
		}
		return os.WriteFile(prefix+"-"+nodes[i].Name+".pprof", profile, 0o644)
	})
}

// Fetch sends an HTTP request on a new connection, and returns the response's body. Any status but 200 is an error.
func Fetch(ctx context.Context, method, url, body string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Close = true
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s %s: %s: %s", method, url, resp.Status, data)
	}
	return data, err
}
