package shardkv

import (
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// smallDisk is a disk in memory that reports its free space. It accepts writes beyond its capacity.
type smallDisk struct {
	vfs.FS
	capacity uint64
}

func (d smallDisk) GetDiskUsage(dir string) (vfs.DiskUsage, error) {
	var used uint64
	names, err := d.List(dir)
	for _, name := range names {
		if info, err := d.Stat(d.PathJoin(dir, name)); err == nil {
			used += uint64(info.Size())
		}
	}
	return vfs.DiskUsage{AvailBytes: d.capacity - min(used, d.capacity), TotalBytes: d.capacity, UsedBytes: used}, err
}

// A new copy gets the data of a shard in a snapshot. What the shard gains meanwhile arrives in the log.
func TestNewCopyFailsBeforeItFillsDisk(t *testing.T) {
	const room, items, itemBytes = 3 << 20, 16, 256 << 10
	for _, viaLog := range []bool{false, true} {
		t.Run(fmt.Sprint("log=", viaLog), func(t *testing.T) {
			source := newFaultyDB(t)
			defer source.db.Close()
			listener := value(net.Listen("tcp", "127.0.0.1:0"))
			go func() { _ = source.db.Serve(listener) }()
			disk := smallDisk{vfs.NewMem(), minFreeBytes + room}
			target := value(open("data", disk))
			defer target.Close()
			leader := shard.Member{Replica: 1, Voter: true, Endpoint: listener.Addr().String()}
			always := func() bool { return true }
			c := shard.Copy{Epoch: source.epoch, Replica: 1, Leader: leader, Leads: always, HasLease: always}
			c.Members = []shard.Member{leader, {Replica: 2}}
			must(source.db.Confirm(t.Context(), c))
			c.Replica = 2
			if viaLog { // the copy has a snapshot of the empty shard, and has not reached the leader since
				unreachable := c
				unreachable.Leader.Endpoint = "127.0.0.1:1"
				must(target.Follow(t.Context(), unreachable))
				r := target.lockCopy(0, false /* create */)
				r.append(&kvpb.Record{Epoch: uint64(c.Epoch)})
				r.mu.Unlock()
			}
			for i := range items {
				<-source.put(fmt.Sprint(i), itemBytes)
			}
			must(target.Follow(t.Context(), c))
			failure := ""
			for offset := uint64(0); failure == "" && offset <= items; sleep(t.Context(), retryPause/10) {
				st := value(target.Status(t.Context(), 0))[0]
				failure, offset = st.Conditions.Reason(shard.Down), st.Held.Position.Offset
			}
			must(target.pebble.Flush())
			if free := value(disk.GetDiskUsage("data")).AvailBytes; free < minFreeBytes {
				t.Errorf("got %d free bytes, want at least %d", free, minFreeBytes)
			}
			if !strings.Contains(failure, "disk") || target.disk.failure() != nil {
				t.Errorf("got the failure %q of the copy, and %v of the disk, want only the copy to fail",
					failure, target.disk.failure())
			}
		})
	}
}
