package diagnosis

const (
	// fullDiskPercent is the disk usage that counts as a problem. It is well below 100, because the last heartbeat of a
	// node that ran out of space may show a much lower usage.
	fullDiskPercent = 80
	// silentRackNodes is the number of unreachable nodes in one rack that suggests a common cause.
	silentRackNodes = 3
	// maxSubjects limits the shards and the ranges that a problem lists, because one fault may affect all of them.
	maxSubjects = 16
	// maxNamed limits the keyspaces, domains or constraints that the text of a problem names.
	maxNamed = 5
)
