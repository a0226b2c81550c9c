package agent

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/platform"
)

// leasePathOnDisk returns a path for which openLeaseFile uses shared memory.
func leasePathOnDisk(t *testing.T) string {
	dir := t.TempDir()
	if err := checkSharedMemory(t.Context()); err != nil || platform.IsInMemory(dir) ||
		!platform.IsInMemory(platform.SharedMemoryDir) {
		t.Skipf("SKIPPED: needs a temporary directory on a disk, and shared memory (%v)", err)
	}
	return filepath.Join(dir, "agent.sock.lease")
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// runAgent opens the lease file, attaches a node unless it is 0, and closes the file. It returns the previous owner.
func runAgent(t *testing.T, path string, node uint64) (owner uint64) {
	t.Helper()
	f, err := openLeaseFile(t.Context(), path)
	must(t, err)
	owner = f.node.Load()
	if node != 0 {
		must(t, f.setNode(node))
	}
	must(t, f.close())
	return owner
}

func TestLeaseFileIsInMemoryAndOutlivesItsAgent(t *testing.T) {
	path := leasePathOnDisk(t)
	first, err := openLeaseFile(t.Context(), path)
	must(t, err)
	server, err := OpenLeases(path)
	must(t, err)
	must(t, first.close())
	runAgent(t, leasePathOnDisk(t), 1) // removes unused files
	f, err := openLeaseFile(t.Context(), path)
	must(t, err)
	defer f.close()
	f.wait.Store(7)
	if !platform.IsInMemory(path) || server.Patience() != 7 {
		t.Errorf("got in memory: %t and the patience %d, want true, 7", platform.IsInMemory(path), server.Patience())
	}
}

func TestOwnerSurvivesRebootUntilLinkIsDeleted(t *testing.T) {
	path := leasePathOnDisk(t)
	runAgent(t, path, 3)
	target, err := os.Readlink(path)
	must(t, err)
	must(t, os.RemoveAll(filepath.Dir(target)))
	if got := runAgent(t, path, 0); got != 3 || !platform.IsInMemory(path) {
		t.Errorf("after a reboot: got the owner %d, want 3 and a file in memory", got)
	}
	must(t, os.Remove(path))
	if first, second := runAgent(t, path, 0), runAgent(t, path, 0); first != 0 || second != 0 {
		t.Errorf("after the deletion: got the owners %d and %d, want none", first, second)
	}
}

func TestCopiedLinkIsNotFollowed(t *testing.T) {
	original, copied := leasePathOnDisk(t), leasePathOnDisk(t)
	f, err := openLeaseFile(t.Context(), original)
	must(t, err)
	defer f.close()
	f.wait.Store(7)
	must(t, os.Symlink(f.file.Name(), copied))
	runAgent(t, copied, 2)
	if f.wait.Load() != 7 || f.node.Load() != 0 {
		t.Error("the agent of a copied directory has changed the original's lease file")
	}
}

func TestFileOfVersion04MovesOnceNoServerUsesIt(t *testing.T) {
	path := leasePathOnDisk(t)
	old := make([]byte, 8*leaseWords)
	old[8] = 3 // the node, on a little-endian machine
	must(t, os.WriteFile(path, old, 0o644))
	if !platform.IsKnownUnused(path) {
		t.Skip("SKIPPED: the file system has no file leases")
	}
	server, err := os.Open(path)
	must(t, err)
	defer server.Close()
	unused := path + "2"
	must(t, os.WriteFile(unused, old, 0o644))
	for path, wantMoved := range map[string]bool{path: false, unused: true} {
		runAgent(t, path, 0)
		if owner, moved := runAgent(t, path, 0), platform.IsInMemory(path); owner != 3 || moved != wantMoved {
			t.Errorf("got the owner %d and moved: %t, want 3 and %t", owner, moved, wantMoved)
		}
	}
}

func TestRunningAgentOfVersion04IsNotDisturbed(t *testing.T) {
	path := leasePathOnDisk(t)
	must(t, os.WriteFile(path, make([]byte, 8*leaseWords), 0o644))
	old, err := os.Open(path)
	must(t, err)
	defer old.Close()
	must(t, platform.TryLock(old))
	if _, err := openLeaseFile(t.Context(), path); !errors.Is(err, platform.ErrLocked) {
		t.Errorf("got %v, want a refusal", err)
	}
}

func TestUnusedLeaseFileIsRemoved(t *testing.T) {
	path := leasePathOnDisk(t)
	file, err := createInMemory(t.Context(), path)
	must(t, err)
	must(t, file.Close())
	runAgent(t, leasePathOnDisk(t), 1)
	if _, err := os.Stat(file.Name()); err == nil && platform.IsKnownUnused(file.Name()) {
		t.Errorf("%s still exists", file.Name())
	}
}

func TestDeletedLeaseFileIsRestored(t *testing.T) {
	leasePathOnDisk(t)
	n, _ := leading(t)
	server, err := OpenLeases(LeasePath(n.socket))
	must(t, err)
	target, err := os.Readlink(LeasePath(n.socket))
	must(t, err)
	for range 2 {
		must(t, os.RemoveAll(filepath.Dir(target)))
		for end := time.Now().Add(10 * time.Second); ; <-time.After(10 * time.Millisecond) {
			if later, err := OpenLeases(LeasePath(n.socket)); err == nil && later.Holds(3, 5) {
				break
			} else if time.Now().After(end) {
				t.Fatalf("a process that starts after the deletion gets no lease: %v", err)
			}
		}
		for _, epoch := range []uint64{0, 5} {
			n.lend(future, epoch)
			n.leads(epoch == 5)
			if got := server.Holds(3, 5); got != (epoch == 5) {
				t.Errorf("with the right for epoch %d, a running server got %t for epoch 5", epoch, got)
			}
		}
	}
}

func TestServerFindsFileOfNextAgentAfterDeletion(t *testing.T) {
	leasePathOnDisk(t)
	first, _ := leading(t)
	server, err := OpenLeases(LeasePath(first.socket))
	must(t, err)
	first.lend(0)
	_, err = first.Lend(first.session, &agentpb.LendRequest{Number: first.number + 1, HandedOver: true})
	must(t, err)
	first.stop()
	target, err := os.Readlink(LeasePath(first.socket))
	must(t, err)
	must(t, os.Remove(target))
	next := serve(t, first.socket)
	next.attach(101)
	next.lend(future, 6)
	if !server.Holds(3, 6) {
		t.Error("the running server does not see the lease")
	}
}
