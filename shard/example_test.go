package shard_test

import (
	"fmt"

	"github.com/cairndb/cairn/shard"
)

// A write is committed when a majority of the voters has synced it. A member without a vote does not count.
func ExampleCopy_Committed() {
	// Cairn passes the Copy to Storage.Lead.
	c := shard.Copy{Members: []shard.Member{
		{Replica: 1, Voter: true},
		{Replica: 2, Voter: true},
		{Replica: 3, Voter: true},
		{Replica: 4},
	}}
	// The leader tracks the offset up to which each replica has synced its log.
	synced := map[uint64]uint64{1: 9, 2: 7, 3: 5, 4: 9}
	offsetOf := func(m shard.Member) uint64 { return synced[m.Replica] }
	fmt.Println("committed:", c.Committed(offsetOf))

	synced[3] = 9
	fmt.Println("after replica 3 has caught up:", c.Committed(offsetOf))
	// Output:
	// committed: 7
	// after replica 3 has caught up: 9
}

// While replica 4 replaces replica 3, a write needs a majority of the old voters (1, 2, 3), and a majority of the new
// voters (1, 2, 4).
func ExampleCopy_Committed_move() {
	// Cairn passes the changed Copy to Storage.Confirm.
	c := shard.Copy{Members: []shard.Member{
		{Replica: 1, Voter: true},
		{Replica: 2, Voter: true},
		{Replica: 3, Voter: true, Leaving: true},
		{Replica: 4, Voter: true, Joining: true},
	}}
	synced := map[uint64]uint64{1: 9, 2: 5, 3: 9, 4: 5}
	offsetOf := func(m shard.Member) uint64 { return synced[m.Replica] }
	fmt.Println("with only the old majority at 9:", c.Committed(offsetOf))

	synced[4] = 9
	fmt.Println("with both majorities at 9:", c.Committed(offsetOf))
	// Output:
	// with only the old majority at 9: 5
	// with both majorities at 9: 9
}
