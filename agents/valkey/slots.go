package valkey

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/shard"
)

// Slots
//
// In a group with the setting cluster, shard i of n owns each slot s with s*n/slotCount == i. The number n belongs to
// the data, because keys that were written under one n are misplaced under any other. So the first leader of a shard
// takes n from the group, each follower takes it from its leader, and every copy and backup records it.
//
// A server learns its slots just before it leads or follows. Until then it is detached, and refuses all clients.

// slotCount is the number of slots in the cluster protocol.
const slotCount = 16384

// slotRange is the slots [first, last] of a shard.
type slotRange struct{ first, last int }

// slotsOf returns the slots of a shard in a group with the given number of shards.
func slotsOf(id shard.ID, shards int) slotRange {
	firstOf := func(i int) int { return (i*slotCount + shards - 1) / shards }
	return slotRange{first: firstOf(int(id)), last: firstOf(int(id)+1) - 1}
}

func (r slotRange) String() string { return fmt.Sprintf("%d-%d", r.first, r.last) }

func (r slotRange) hasKey(key string) bool {
	slot := slotOf(key)
	return r.first <= slot && slot <= r.last
}

// tagged returns a key that belongs to r, and consists of a name and a hash tag. The result never changes.
func (r slotRange) tagged(name string) string {
	for tag := 0; ; tag++ { // the tags below 110,000 reach every slot
		if key := fmt.Sprintf("%s:{%d}", name, tag); r.hasKey(key) {
			return key
		}
	}
}

// slotOf returns the slot of a key, as the Valkey cluster specification defines it: the CRC-16/XMODEM of its hash tag,
// or else of the whole key.
func slotOf(key string) int {
	_, afterBrace, _ := strings.Cut(key, "{")
	if tag, _, isClosed := strings.Cut(afterBrace, "}"); isClosed && tag != "" {
		key = tag
	}
	const polynomial = 0x1021
	var crc uint16
	for _, b := range []byte(key) {
		crc ^= uint16(b) << 8
		for range 8 {
			crc = crc<<1 ^ (crc>>15)*polynomial
		}
	}
	return int(crc) % slotCount
}

var (
	errClusterCannotFollow = errors.New("a group with the setting cluster cannot follow a foreign primary: " +
		"drop the group, create it without --follow, and import the keys")
	errClusterNotInForce = errors.New("the setting cluster is not in force on this machine: see cairn config status")
)

// leadSlots gives a server that is about to lead its slots, if the group has any.
func (d *driver) leadSlots(ctx context.Context, c shard.Copy) error {
	switch data, isCluster := d.record.Load(), d.machine.settings.Load().Cluster; {
	case data.Shards > 0:
		return d.useSlots(ctx, c, data.Shards)
	case !isCluster && len(data.History) == 0 && d.machine.wantsCluster.Load():
		return errClusterNotInForce // the shard would accept the keys of all others, and could never get its slots
	case !isCluster:
		return nil
	}
	shards, err := d.machine.slotMap.awaitShardCount(ctx, c.GroupID)
	if err != nil {
		return err
	}
	if shards < 1 || shards > maxShards {
		return fmt.Errorf("a group with the setting cluster has at most %d shards, but this one has %d: "+
			"drop it, and create it again", maxShards, shards)
	}
	if err := d.checkKeys(ctx, slotsOf(c.ID, shards)); err != nil {
		return err
	}
	return d.useSlots(ctx, c, shards)
}

// useSlots records the number of shards, and makes the server speak the cluster protocol. It does nothing for 0.
func (d *driver) useSlots(ctx context.Context, c shard.Copy, shards int) error {
	switch recorded := d.record.Load().Shards; {
	case shards == 0:
		return nil
	case recorded == 0:
		if err := d.store(func(r *record) { r.Shards = shards }); err != nil {
			return err
		}
	case recorded != shards:
		return fmt.Errorf("the copy has the data of a group with %d shards, but its leader has %d", recorded, shards)
	}
	d.machine.slotMap.want()
	own := clusterServer{address: net.JoinHostPort(d.server.Host, strconv.Itoa(d.server.Port))}
	_, err := d.local.do(ctx, "CAIRN.SLOTS",
		uint32(c.ID), shards, own.wireAddress(), serverID(c.GroupID, own.address), d.machine.slotMap.path)
	return err
}

// checkKeys returns an error if the server has a key of another shard, which no client could reach. Only a snapshot
// that an operator has put in place can have one.
func (d *driver) checkKeys(ctx context.Context, own slotRange) error {
	for cursor := "0"; ; {
		page, err := redis.Values(d.local.do(ctx, "SCAN", cursor, "COUNT", scanCount))
		if err != nil {
			return err
		}
		var keys []string
		if _, err := redis.Scan(page, &cursor, &keys); err != nil {
			return err
		}
		for _, key := range keys {
			if !own.hasKey(key) {
				return fmt.Errorf("the data in %s has a key in slot %d, but the shard owns %s: "+
					"create the group without that snapshot, and import the keys", d.server.DataDir, slotOf(key), own)
			}
		}
		if cursor == "0" {
			return nil
		}
	}
}

// slots returns the slots of the server's data. ok is false if the data does not belong to a cluster.
func (d *driver) slots() (_ slotRange, ok bool) {
	shards := d.record.Load().Shards
	if shards == 0 {
		return slotRange{}, false
	}
	return slotsOf(d.server.Shard, shards), true
}

// checkMode returns an error if a document would change the setting cluster for data that exists.
func (a *Agent) checkMode(doc Document) error {
	if doc.Cluster == a.machine.settings.Load().Cluster {
		return nil
	}
	for _, r := range a.Reports() {
		d := a.driverOf(r.Shard)
		if d == nil {
			continue
		}
		if data := d.record.Load(); len(data.History) > 0 && doc.Cluster != (data.Shards > 0) {
			return fmt.Errorf("cluster: %s", clusterIsFixed)
		}
	}
	return nil
}

const clusterIsFixed = "this setting is fixed when the group is created: create another group, and import the keys"
