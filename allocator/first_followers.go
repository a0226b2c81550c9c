package allocator

// Choosing the least loaded node for each place makes the sets of FirstSets repeat after a few turns. The ranges that
// one node leads then have their other copies on the same few nodes. Those nodes would get all of its leaders in a
// drain or a failover, and would have to send all the data in a repair. So the sets exchange members afterwards.

// followerCounts has the number of sets in which a node follows a leader, by leader and follower.
type followerCounts map[[2]slot]int

// spreadFollowers exchanges followers between the sets, so that each leader's followers are spread evenly. An exchange
// changes neither the number of replicas on a node nor the cost of a set. All sets must be used equally often.
func (f *firstPlacer) spreadFollowers(sets []set) {
	counts := followerCounts{}
	for i := range sets {
		for _, follower := range sets[i].slice()[1:] {
			counts[[2]slot{sets[i].slots[0], follower}]++
		}
	}
	for i := range sets {
		for place := 1; place < sets[i].size; place++ {
			for j := range sets {
				if f.exchangeFollower(&sets[i], place, &sets[j], counts) {
					break
				}
			}
		}
	}
}

// exchangeFollower exchanges the follower at a place of a for one of b, if that lowers the sum of the squared counts.
// It reports whether it did.
func (f *firstPlacer) exchangeFollower(a *set, place int, b *set, counts followerCounts) bool {
	leaderA, leaderB, x := a.slots[0], b.slots[0], a.slots[place]
	if leaderA == leaderB || b.has(x) {
		return false
	}
	for other := 1; other < b.size; other++ {
		y := b.slots[other]
		if a.has(y) || a.kinds[place] != b.kinds[other] {
			continue
		}
		lost, gained := [2][2]slot{{leaderA, x}, {leaderB, y}}, [2][2]slot{{leaderA, y}, {leaderB, x}}
		if counts[gained[0]]+counts[gained[1]]+len(gained) >= counts[lost[0]]+counts[lost[1]] {
			continue
		}
		newA, newB := *a, *b
		newA.slots[place], newB.slots[other] = y, x
		if f.compare(f.rate(&newA), f.rate(a)) != 0 || f.compare(f.rate(&newB), f.rate(b)) != 0 {
			continue
		}
		*a, *b = newA, newB
		for k := range lost {
			counts[lost[k]]--
			counts[gained[k]]++
		}
		return true
	}
	return false
}
