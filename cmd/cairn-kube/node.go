package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
	"github.com/cairndb/cairn/internal/dial"
)

// adminSocket admits the processes of the node's user as admins.
const adminSocket = storeDir + "/admin.sock"

// localNode is the Cairn node of this pod. It is safe for concurrent use.
type localNode struct {
	clusterpb.ClusterClient
	conn  *grpc.ClientConn
	trust clusterpb.TrustClient
	vault clusterpb.VaultClient
	http  *http.Client
}

// dialNode connects with the first call, and again after each restart of the node.
func dialNode() (*localNode, error) {
	retry := backoff.DefaultConfig
	retry.MaxDelay = retry.BaseDelay
	params := grpc.ConnectParams{Backoff: retry, MinConnectTimeout: requestTimeout}
	conn, err := dial.Direct("unix://"+adminSocket, grpc.WithConnectParams(params))
	if err != nil {
		return nil, err
	}
	dialSocket := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", adminSocket)
	}
	return &localNode{
		ClusterClient: clusterpb.NewClusterClient(conn),
		conn:          conn,
		trust:         clusterpb.NewTrustClient(conn),
		vault:         clusterpb.NewVaultClient(conn),
		http:          &http.Client{Transport: &http.Transport{DialContext: dialSocket}},
	}, nil
}

// member returns the identity of the node, or an error if it has not joined.
func (n *localNode) member(ctx context.Context) (decide.Member, error) {
	id, err := n.Identity(ctx, &clusterpb.IdentityRequest{})
	if err == nil && id.ClusterId == 0 {
		err = errors.New("the node has not joined a cluster yet")
	}
	return decide.Member{Cluster: fmt.Sprintf("%x", id.GetClusterId()), Node: id.GetNodeId()}, err
}

// checkReady returns why clients should not use the node, or nil.
func (n *localNode) checkReady(ctx context.Context) error {
	_, err := httpGet(ctx, n.http, "http://localhost/readyz")
	return err
}

func recordsOf(resp *clusterpb.ListNodesResponse) (records []*metapb.NodeRecord) {
	for _, n := range resp.Nodes {
		records = append(records, n.Record)
	}
	return records
}

// httpGet returns the body of a response. Any status other than 200 is an error, which has the body.
func httpGet(ctx context.Context, c *http.Client, url string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	resp, err := c.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, 1<<20))
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", url, bytes.TrimSpace(body))
	}
	return body, err
}
