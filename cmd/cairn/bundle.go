package main

import (
	"archive/zip"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/liveness"
)

const (
	// bundleNodeTimeout limits the wait for one node, which may have a stalled disk. bundleFanout is the number of
	// nodes whose files are in memory at once.
	bundleNodeTimeout = time.Minute
	bundleFanout      = 4
	manifestFile      = "manifest.json"
	eventsFile        = "events.jsonl" // in the directory of a node
)

// manifest describes a bundle, and is the output of cairn debug bundle. Scripts and cairn debug replay rely on its
// JSON: fields may only be added.
type manifest struct {
	File    string         `json:"file"`
	Created time.Time      `json:"created"`
	Nodes   []manifestNode `json:"nodes"`
}

type manifestNode struct {
	ID      uint64 `json:"id"`
	Name    string `json:"name"`
	Version string `json:"version"`
	Files   int    `json:"files"`
	Problem string `json:"problem"` // why files are missing; empty if the node sent all of them
}

func (n manifestNode) dir() string { return fmt.Sprintf("n%d", n.ID) }

func newDebugBundle(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "bundle [FILE]",
		Short: "Collect the flight recorders of all nodes in a zip file",
		Long: `Collect the flight recorders of all nodes that answer in a zip file, for cairn debug replay or a bug
report.
A flight recorder is a node's record of its recent events and decisions. The command needs no quorum.

The file contains each node's events, planner inputs, status, metrics, goroutines and settings. It contains no
stored values, passwords, tokens, private keys or configuration documents. It does contain names, addresses, the
start keys of ranges, and any keys that appear in audit events.`,
		Example: `  cairn debug bundle
  cairn debug bundle incident.zip --since 30m && cairn debug replay incident.zip`,
		Args: cobra.MaximumNArgs(1),
	}
	since := c.Flags().Duration("since", 6*time.Hour, "collect only the records of the last `DURATION`")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		m := &manifest{Created: time.Now().UTC()}
		m.File = "cairn-" + m.Created.Format("20060102-150405") + ".zip"
		if len(args) > 0 {
			m.File = args[0]
		}
		f, err := os.OpenFile(m.File, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
		if err != nil {
			return cli.UsageErrorf("%w: name another file", err)
		}
		b := &bundleWriter{zip: zip.NewWriter(f), created: m.Created}
		err = b.collect(ctx, cl, m, m.Created.Add(-since.Abs()))
		if err := errors.Join(err, b.zip.Close(), f.Close()); err != nil {
			_ = os.Remove(m.File) // it is incomplete
			return err
		}
		rows := [][]string{{"NODE", "VERSION", "FILES", "PROBLEM"}}
		for _, n := range m.Nodes {
			rows = append(rows, []string{n.Name, n.Version, fmt.Sprint(n.Files), orDash(oneLine(n.Problem))})
		}
		if err := out.Rows(m, rows); err != nil || out.JSON {
			return err
		}
		return out.Value(nil, "\nwrote %s: read it with cairn debug replay %[1]s\n", m.File)
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

// bundleWriter writes a bundle. It is safe for concurrent use.
type bundleWriter struct {
	mu      sync.Mutex
	zip     *zip.Writer
	created time.Time
}

// collect writes the files of all nodes, and lists the nodes in m. If a node does not send its files, collect records
// the problem in m and continues.
func (b *bundleWriter) collect(ctx context.Context, cl clusterpb.ClusterClient, m *manifest, since time.Time) error {
	statusCtx, cancel := context.WithTimeout(ctx, bundleNodeTimeout)
	defer cancel()
	st, err := cl.Status(statusCtx, &clusterpb.StatusRequest{})
	if err != nil {
		return err
	}
	health, err := cl.ListNodes(statusCtx, &clusterpb.ListNodesRequest{Local: true})
	if err != nil {
		return err
	}
	for _, n := range st.Nodes {
		if r := n.Node; !liveness.IsFinal(r.State) {
			m.Nodes = append(m.Nodes, manifestNode{
				ID:      r.NodeId,
				Name:    cmp.Or(r.Name, fmt.Sprintf("n%d", r.NodeId)),
				Version: r.Version,
				Problem: n.Error,
			})
		}
	}
	var g errgroup.Group
	g.SetLimit(bundleFanout)
	for i := range m.Nodes {
		if n := &m.Nodes[i]; n.Problem == "" {
			g.Go(func() error { return b.addNode(ctx, cl, n, since) })
		}
	}
	if err := cmp.Or(g.Wait(), ctx.Err()); err != nil {
		return err
	}
	nodes, nodesErr := protojson.MarshalOptions{UseProtoNames: true, Multiline: true}.Marshal(health)
	description, err := json.MarshalIndent(m, "", "  ")
	return errors.Join(nodesErr, err, b.add("nodes.json", nodes), b.add(manifestFile, description))
}

// addNode writes the files of one node. If the stream breaks, it keeps the files received so far.
func (b *bundleWriter) addNode(
	ctx context.Context, cl clusterpb.ClusterClient, n *manifestNode, since time.Time,
) error {
	ctx, cancel := context.WithTimeout(ctx, bundleNodeTimeout)
	defer cancel()
	var files []*clusterpb.BundleResponse
	stream, err := cl.Bundle(ctx, &clusterpb.BundleRequest{NodeId: n.ID, SinceUnixMicros: since.UnixMicro()})
	for err == nil {
		var part *clusterpb.BundleResponse
		switch part, err = stream.Recv(); {
		case err != nil:
		case !fs.ValidPath(part.Name):
			err = fmt.Errorf("invalid file name %q", part.Name)
		case len(files) > 0 && files[len(files)-1].Name == part.Name:
			files[len(files)-1].Data = append(files[len(files)-1].Data, part.Data...)
		default:
			files = append(files, part)
		}
	}
	if len(files) == 0 && isBundleRefusal(err) {
		return err
	}
	n.Files = len(files)
	if !errors.Is(err, io.EOF) {
		n.Problem = status.Convert(err).Message()
	}
	for _, f := range files {
		if err := b.add(path.Join(n.dir(), f.Name), f.Data); err != nil {
			return err
		}
	}
	return nil
}

// isBundleRefusal reports whether err comes from the node at --host, and would be the same for every node.
func isBundleRefusal(err error) bool {
	code := status.Code(err)
	return code == codes.PermissionDenied || code == codes.Unauthenticated || code == codes.Unimplemented
}

func (b *bundleWriter) add(name string, data []byte) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	w, err := b.zip.CreateHeader(&zip.FileHeader{Name: name, Method: zip.Deflate, Modified: b.created})
	if err == nil {
		_, err = w.Write(data)
	}
	return err
}
