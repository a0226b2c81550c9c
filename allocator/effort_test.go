package allocator

// Limit lowers the number of ranges that each pass sorts and visits, so that even a small cluster needs many passes.
func (s *Snapshot) Limit(sorts, visits int) {
	s.effort = effort{classifications: sorts, visits: visits}
}
