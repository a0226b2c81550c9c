package shards

// wakeGroup wakes all copies of a group after its agent has attached or detached.
func (s *Shards) wakeGroup(g *Group, storageEnded bool) {
	for _, c := range s.copiesOfGroup(g) {
		if storageEnded {
			c.onStorageEnded()
		}
		s.wake(c)
	}
}
