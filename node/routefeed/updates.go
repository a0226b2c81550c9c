package routefeed

import "slices"

// updates holds the encoded updates of a table, so that all streams with the same baseline send the same bytes. No
// stream has a queue: when it has sent one update, it takes the next one, which combines all changes since. It is not
// safe for concurrent use.
type updates struct {
	table *table
	kept  []*update // oldest first
}

// update takes a client from a baseline to a version.
type update struct {
	from     baseline
	version  uint64
	messages []Message // nil once the update was evicted
	count    int       // of the messages
	bytes    int
	senders  int // streams that are sending it; acquire counts up, and the stream counts down
}

// acquire returns the update from a baseline to the table's present version.
func (us *updates) acquire(from baseline) *update {
	i := slices.IndexFunc(us.kept, func(u *update) bool { return u.from == from && u.version == us.table.version })
	if i >= 0 {
		us.kept[i].senders++
		return us.kept[i]
	}
	u := &update{from: from, version: us.table.version, messages: us.table.update(from), senders: 1}
	u.count = len(u.messages)
	for _, m := range u.messages {
		u.bytes += len(m)
	}
	us.kept = append(us.kept, u)
	us.evict()
	return u
}

// evict frees the updates that no stream needs any more, and the oldest ones if slow streams retain too many.
func (us *updates) evict() {
	us.kept = slices.DeleteFunc(us.kept, func(u *update) bool {
		// The updates of resumed streams are not kept for others, because each cursor may need another one.
		return u.senders == 0 && (u.version < us.table.version || u.from.revision > 0)
	})
	bytes := 0
	for _, u := range slices.Backward(us.kept) {
		if u.version == us.table.version && u.from.revision == 0 {
			continue
		}
		if bytes > outdatedBytes {
			u.messages = nil
		}
		bytes += u.bytes
	}
	us.kept = slices.DeleteFunc(us.kept, func(u *update) bool { return u.messages == nil })
}
