package e2e

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// A killed node continues after a torn write at the end of its Raft log, and refuses to start if the log has lost
// anything else.
func TestDamagedLogSegment(t *testing.T) {
	c := startCluster(t, 1)
	p, cl := c.procs[0], c.client()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	path := filepath.Join(p.store, "raft", "000001.seg")
	c.eventually(time.Minute, func() error { // the node uses segments once it knows the cluster's version
		if _, err := cl.Put(ctx, "wait", ""); err != nil {
			return err
		}
		_, err := os.Stat(path)
		return err
	})
	const puts = 20
	for i := range puts {
		if _, err := cl.Put(ctx, fmt.Sprint("key/", i), fmt.Sprintf("value %d.", i)); err != nil {
			t.Fatal(err)
		}
	}
	p.kill()
	whole, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	write := func(data []byte) {
		if err := os.WriteFile(path, data, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	write(bytes.Replace(whole, []byte("value 7."), []byte("value 6."), 1))
	wantStartFails(t, p, "segment 1 of the Raft log", "is damaged")
	write(whole[:10])
	wantStartFails(t, p, "segment 1 of the Raft log", "is damaged")

	const headerLen, frameHeaderLen = 32, 16
	write(append(whole, whole[headerLen:headerLen+frameHeaderLen+2]...)) // the beginning of a frame
	p.start()
	c.waitReplicated(1)
	if resp, err := cl.Get(ctx, "key/", clientv3.WithPrefix()); err != nil || resp.Count != puts {
		t.Fatalf("after a torn write: got %v, error %v; want %d keys", resp, err, puts)
	}
	p.kill()
	if err := os.RemoveAll(filepath.Dir(path)); err != nil {
		t.Fatal(err)
	}
	wantStartFails(t, p, "segment 1 of the Raft log", "its file is missing")
}
