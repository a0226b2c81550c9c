package shardkv

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// faultyDB is a database on a disk in memory, with the only copy of shard 0. The test takes the role of Cairn.
type faultyDB struct {
	*testing.T
	db       *DB
	mem      *vfs.MemFS
	fault    atomic.Pointer[diskFault]
	epoch    shard.Epoch
	notified chan struct{}
}

// diskFault makes some kinds of operations fail.
type diskFault struct {
	kinds []errorfs.OpKind
	err   error
}

var fullDisk = &diskFault{[]errorfs.OpKind{errorfs.OpCreate, errorfs.OpFileWrite}, syscall.ENOSPC}

func newFaultyDB(t *testing.T) *faultyDB {
	f := &faultyDB{T: t, mem: vfs.NewCrashableMem(), notified: make(chan struct{}, 1)}
	f.db = value(f.open())
	must(f.lead())
	return f
}

func (f *faultyDB) open() (*DB, error) {
	inject := func(op errorfs.Op) error {
		if fault := f.fault.Load(); fault != nil && slices.Contains(fault.kinds, op.Kind) {
			return fault.err
		}
		return nil
	}
	return open("data", errorfs.Wrap(f.mem, errorfs.InjectorFunc(inject)))
}

func (f *faultyDB) lead() error {
	f.epoch++
	self, always := shard.Member{Replica: 1, Voter: true}, func() bool { return true }
	notify := func() {
		select {
		case f.notified <- struct{}{}:
		default:
		}
	}
	return f.db.Lead(f.Context(), shard.Copy{
		Epoch: f.epoch, Replica: 1, Leader: self, Members: []shard.Member{self},
		Leads: always, HasLease: always, Notify: notify,
	})
}

// put returns a channel that receives whether the write was acknowledged.
func (f *faultyDB) put(key string, bytes int) <-chan bool {
	db, acknowledged := f.db, make(chan bool, 1)
	txn := &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(key), Value: make([]byte, bytes)}}}
	go func() {
		resp, err := db.Do(context.Background(), &kvpb.DoRequest{Txn: txn})
		acknowledged <- err == nil && resp.Result != nil
	}()
	return acknowledged
}

func (f *faultyDB) keys() (keys []string) {
	resp := value(f.db.Do(f.Context(), &kvpb.DoRequest{Txn: &kvpb.Txn{ReadTo: []byte{0xff}}}))
	for _, item := range resp.Result.GetItems() {
		keys = append(keys, string(item.Key))
	}
	return keys
}

// wantFailure waits for a notification, and checks that the database reports a failure and refuses all work.
func (f *faultyDB) wantFailure(text string) {
	f.Helper()
	<-f.notified
	all := value(f.db.Status(f.Context(), 0))
	if len(all) != 1 || !strings.Contains(all[0].Conditions.Reason(shard.Down), text) || !all[0].Held.Whole {
		f.Errorf("got the status %+v, want a whole copy with the failure %q", all, text)
	}
	if _, err := f.db.Fence(f.Context(), 0, f.epoch+1); err == nil {
		f.Error("Fence succeeded, although the epoch cannot be stored")
	}
	if <-f.put("refused", 1) {
		f.Error("a write was acknowledged")
	}
}

// losePower replaces the database by one that has only the data that was synced.
func (f *faultyDB) losePower() {
	old := f.db
	f.mem = f.mem.CrashClone(vfs.CrashCloneCfg{})
	_ = old.Close() // it may have failed
	f.fault.Store(nil)
	f.db = value(f.open())
	f.Cleanup(func() { must(f.db.Close()) })
	must(f.lead())
}

// The small write blocks in its sync. The large one makes Pebble start a new log, and blocks with the copy locked.
func TestFullDiskStopsDatabaseUntilSpaceReturns(t *testing.T) {
	for _, bytes := range []int{1, maxTxnBytes / 2} {
		t.Run(fmt.Sprint(bytes, " bytes"), func(t *testing.T) {
			f := newFaultyDB(t)
			<-f.put("before", 1)
			f.fault.Store(fullDisk)
			pending := f.put("pending", bytes)
			f.wantFailure("disk full")
			if len(pending) > 0 {
				t.Error("the pending write has ended, although the disk is full")
			}
			f.fault.Store(nil)
			f.db.disk.awaitRecovery()
			<-pending
			must(f.lead())
			failure := value(f.db.Status(t.Context(), 0))[0].Conditions.Reason(shard.Down)
			if !<-f.put("resumed", 1) || failure != "" {
				t.Errorf("got a refused write or the failure %q, want neither", failure)
			}
			f.losePower()
			if got, want := f.keys(), []string{"before", "pending", "resumed"}; !slices.Equal(got, want) {
				t.Errorf("got the keys %q, want %q", got, want)
			}
		})
	}
}

// The blocked call holds the lock of the copy.
func TestCallOfCairnEndsWhenDiskFillsUp(t *testing.T) {
	f := newFaultyDB(t)
	f.fault.Store(fullDisk)
	if err := f.lead(); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("got %v, want a full disk", err)
	}
	f.wantFailure("disk full")
	f.fault.Store(nil)
	f.db.disk.awaitRecovery()
	if <-f.put("k", 1) {
		t.Error("the copy serves, although Lead has failed")
	}
	must(errors.Join(f.lead(), f.db.Close()))
}

func TestOtherErrorsStopDatabaseUntilRestart(t *testing.T) {
	for name, fault := range map[string]*diskFault{
		"write":               {[]errorfs.OpKind{errorfs.OpFileWrite}, syscall.EIO},
		"sync on a full disk": {[]errorfs.OpKind{errorfs.OpFileSync, errorfs.OpFileSyncData}, syscall.ENOSPC},
		"read":                {[]errorfs.OpKind{errorfs.OpFileReadAt}, syscall.EIO},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFaultyDB(t)
			<-f.put("k", 1000)
			must(f.db.pebble.Flush()) // the next put reads the key from a file
			f.fault.Store(fault)
			pending := f.put("k", 1)
			f.wantFailure("restart the database")
			f.fault.Store(nil)
			select {
			case <-pending:
				t.Error("the write has continued after the error")
			case <-time.After(3 * retryPause):
			}
			f.losePower()
			if got := f.keys(); !slices.Equal(got, []string{"k"}) {
				t.Errorf("got the keys %q, want k", got)
			}
		})
	}
}

func TestOpenFailsOnFullDisk(t *testing.T) {
	f := &faultyDB{T: t, mem: vfs.NewMem()}
	f.fault.Store(fullDisk)
	defer f.fault.Store(nil)
	if _, err := f.open(); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("got %v, want a full disk", err)
	}
}
