package cluster

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Etcd is the System of an etcd binary.
type Etcd struct{ Binary string }

func (s Etcd) command(c *Cluster, node *Node) []string {
	const scheme = "http://"
	var members []string
	for _, member := range c.founders {
		members = append(members, member.Name+"="+scheme+member.Peer.Advertised)
	}
	args := []string{
		s.Binary,
		"--name", node.Name,
		"--data-dir", node.store(),
		"--listen-client-urls", scheme + node.Client.Listen,
		"--advertise-client-urls", scheme + node.Client.Advertised,
		"--listen-peer-urls", scheme + node.Peer.Listen,
		"--initial-advertise-peer-urls", scheme + node.Peer.Advertised,
		"--initial-cluster", strings.Join(members, ","),
	}
	if c.Profile {
		args = append(args, "--enable-pprof")
	}
	return args
}

func (Etcd) prepare(context.Context, *Cluster) error { return nil }

func (Etcd) isLeader(ctx context.Context, node *Node) (bool, error) {
	status, err := pb.NewMaintenanceClient(node.Conn).Status(ctx, &pb.StatusRequest{})
	return err == nil && status.Leader == status.Header.MemberId, err
}

func (Etcd) syncs(ctx context.Context, node *Node) (float64, error) {
	page, err := Fetch(ctx, http.MethodGet, "http://"+node.Client.Listen+"/metrics", "")
	if err != nil {
		return 0, err
	}
	logSyncs, logErr := findMetric(string(page), "etcd_disk_wal_fsync_duration_seconds_count")
	commits, commitErr := findMetric(string(page), "etcd_disk_backend_commit_duration_seconds_count")
	// A commit of bbolt syncs twice: after the data pages, and after the meta page.
	return logSyncs + 2*commits, errors.Join(logErr, commitErr)
}

func (Etcd) profileAddress(node *Node) string { return node.Client.Listen }

// findMetric returns a metric without labels from a page in the text format of Prometheus.
func findMetric(page, name string) (float64, error) {
	for line := range strings.Lines(page) {
		if fields := strings.Fields(line); len(fields) >= 2 && fields[0] == name {
			return strconv.ParseFloat(fields[1], 64)
		}
	}
	return 0, fmt.Errorf("metric %s is missing", name)
}
