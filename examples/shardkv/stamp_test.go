package shardkv

import (
	"testing"
	"time"
)

func TestIdleCopyGetsNoStamp(t *testing.T) {
	d := newFaultyDB(t).db
	defer d.Close()
	d.advanceStamps()
	d.mu.Lock()
	d.stampedAt = time.Now().Add(-idleSyncInterval)
	d.mu.Unlock()
	if stamps := d.advanceStamps(); len(stamps) > 0 {
		t.Errorf("got the stamps %v, want none", stamps)
	}
}
