package console

// A view is the state of the cluster as a map. Keys look like "cluster", "node/3" or "range/7". The entries are sent as
// JSON, and web/src/view.ts declares the same types. Times are Unix milliseconds.
type view map[string]any

// clusterEntry has the key "cluster".
type clusterEntry struct {
	Self uint64 `json:"self"`
	// Reporter is the leader of `sys`, which reports the health of all nodes. It is 0 if this node hears from no such
	// leader. The node then reports what it knows itself.
	Reporter          uint64 `json:"reporter,omitempty"`
	FailedAfterMillis uint64 `json:"failedAfter,omitempty"`
	// StaleSince is set while the records cannot be read. The view then has the last records that were read.
	StaleSince int64 `json:"staleSince,omitempty"`
	// Partial is set if the view has only nodes, because reading the rest costs too much while no page is open.
	Partial bool `json:"partial,omitempty"`
	// Surveyed is set if the nodes have been asked. Otherwise the view lacks the problems that only they know, such as
	// alarms and the problems of databases.
	Surveyed bool `json:"surveyed,omitempty"`
	// Problems is the number of problems, including those beyond maxProblems.
	Problems int `json:"problems"`
}

// problemEntry has the key "problem/RANK", where the worst problem has the rank 0. See clusterpb.Problem.
type problemEntry struct {
	Kind  string `json:"kind"`
	Cause string `json:"cause"`
	Next  string `json:"next"`

	Nodes     []uint64 `json:"nodes,omitempty"`
	Keyspace  string   `json:"keyspace,omitempty"`
	Shards    []uint32 `json:"shards,omitempty"`
	Ranges    []uint64 `json:"ranges,omitempty"`
	Operation uint64   `json:"operation,omitempty"`
	Document  string   `json:"document,omitempty"`
}

// nodeEntry has the key "node/ID".
type nodeEntry struct {
	Name             string   `json:"name"`
	Address          string   `json:"address"`
	Locality         []string `json:"locality,omitempty"` // as KEY=VALUE, the outermost first
	Attributes       []string `json:"attributes,omitempty"`
	Groups           []string `json:"groups,omitempty"` // shard groups for which it has an agent
	Version          string   `json:"version"`
	State            string   `json:"state"`
	Cordoned         bool     `json:"cordoned,omitempty"`
	Draining         bool     `json:"draining,omitempty"`
	Down             bool     `json:"down,omitempty"`
	Slow             bool     `json:"slow,omitempty"`
	Since            int64    `json:"since,omitempty"` // when it became down or slow
	SupportedPeers   []uint64 `json:"hears,omitempty"` // peers that it supports
	UnsupportedPeers []uint64 `json:"deaf,omitempty"`  // peers that it does not support

	Problem   string          `json:"problem,omitempty"` // what is wrong with its database
	Documents []documentState `json:"documents,omitempty"`
}

// documentState is the version of a document that a node has.
type documentState struct {
	Name        string   `json:"name"`
	Version     uint64   `json:"version"`
	Differences []string `json:"differences,omitempty"`
	Problem     string   `json:"problem,omitempty"`
}

// loadEntry has the key "load/NODE". Its numbers have two significant digits.
type loadEntry struct {
	Evidence    string  `json:"evidence,omitempty"` // why the node counts as down or slow
	Rate        float64 `json:"rate"`               // requests per second
	SyncMillis  float64 `json:"sync"`
	LateMillis  float64 `json:"late"`
	TripMillis  float64 `json:"trip"` // median round trip to its peers
	DiskPercent float64 `json:"disk"`
}

// keyspaceEntry has the key "keyspace/NAME". The key has the name because a keyspace's id can be too large for a
// JavaScript number.
type keyspaceEntry struct {
	Constraints string `json:"constraints,omitempty"`
	Partition   string `json:"partition,omitempty"` // key or hash, if it is a group whose shards can split
	// Database is set if a survey has found a storage that declares its terms.
	Database databaseEntry `json:"database,omitzero"`
}

// databaseEntry is a part of shard.Description.
type databaseEntry struct {
	Title    string `json:"title"`
	Leader   string `json:"leader"`
	Follower string `json:"follower"`
	Epoch    string `json:"epoch,omitempty"`
}

// rangeEntry has the key "range/ID". Its lists and Leader hold node IDs.
type rangeEntry struct {
	Keyspace    string   `json:"keyspace"`
	Shard       *uint32  `json:"shard,omitempty"`
	Start       string   `json:"start,omitempty"`
	Voters      []uint64 `json:"voters"`
	Learners    []uint64 `json:"learners,omitempty"`
	Leader      uint64   `json:"leader,omitempty"` // 0: a shard has no leader, or a range's leader is unknown
	Epoch       uint64   `json:"epoch,omitempty"`
	Paused      bool     `json:"paused,omitempty"`
	Constraints string   `json:"constraints,omitempty"` // constraints that apply only to this shard
	Violates    string   `json:"violates,omitempty"`    // a constraint that the voters violate
	Stuck       string   `json:"stuck,omitempty"`       // why the planner cannot move it

	Witnesses  []uint64 `json:"witnesses,omitempty"` // those of Voters and Learners that have no data
	Observers  []uint64 `json:"observers,omitempty"` // not among Learners
	InSync     []uint64 `json:"inSync,omitempty"`    // empty unless the shard has an in-sync set
	MinCopies  uint32   `json:"minCopies,omitempty"`
	SharedZone string   `json:"sharedZone,omitempty"` // a zone with both a witness and a copy
	Upstream   string   `json:"upstream,omitempty"`   // the foreign primary that the shard follows

	Span string `json:"span,omitempty"` // describes the keys or hashes of a shard, if its group is partitioned
	Hot  bool   `json:"hot,omitempty"`  // its load is above split_load, and splits cannot spread it
	Owns string `json:"owns,omitempty"` // see shard.Status; set once a survey has found it
}

// usageEntry has the key "usage/RANGE". Its numbers have two significant digits.
type usageEntry struct {
	Rate  float64 `json:"rate"`
	Bytes float64 `json:"bytes,omitempty"` // of a shard's largest copy
	// Memory is the memory that placement counts for each copy of a shard, in bytes, if its leader reports that.
	Memory float64 `json:"memory,omitempty"`
	// Lag has, by node, the bytes that a follower in a database has not applied. It omits a lag that is unknown.
	Lag map[uint64]float64 `json:"lag,omitempty"`
}

// drillEntry has the key "drill/GROUP/SHARD/PART". See metapb.DrillResult.
type drillEntry struct {
	Passed  bool    `json:"passed"`
	Ended   int64   `json:"ended"` // Unix milliseconds
	Seconds float64 `json:"seconds"`
	Detail  string  `json:"detail"`
}

// operationEntry has the key "operation/ID". See metapb.Operation.
type operationEntry struct {
	Title          string        `json:"title"`
	Kind           string        `json:"kind"`
	State          string        `json:"state"`
	Nodes          []uint64      `json:"nodes,omitempty"`
	Range          uint64        `json:"range,omitempty"`
	Created        int64         `json:"created"`
	Changed        int64         `json:"changed"`
	Until          int64         `json:"until,omitempty"`
	Waiting        string        `json:"waiting,omitempty"`
	Outcome        string        `json:"outcome,omitempty"`
	Total          uint64        `json:"total"`
	Left           uint64        `json:"left"`
	EstimateMillis int64         `json:"estimate,omitempty"`
	Rollout        *rolloutState `json:"rollout,omitempty"`
}

// rolloutState is a part of metapb.Rollout.
type rolloutState struct {
	Document  string   `json:"document,omitempty"`
	From      uint64   `json:"from"`
	To        uint64   `json:"to"`
	Stage     string   `json:"stage,omitempty"`
	Phase     string   `json:"phase,omitempty"`
	Passed    []uint64 `json:"passed,omitempty"`
	Exempt    []uint64 `json:"exempt,omitempty"`
	Scope     []uint64 `json:"scope,omitempty"`
	Verdict   string   `json:"verdict,omitempty"`
	Failure   string   `json:"failure,omitempty"`
	Reverting bool     `json:"reverting,omitempty"`
}

// documentEntry has the key "document/NAME". See metapb.Document.
type documentEntry struct {
	Latest   uint64 `json:"latest"`
	Stable   uint64 `json:"stable"`
	Previous uint64 `json:"previous"`
}

// event is an event that a node has recorded. Events are not part of the view: each is in one frame.
type event struct {
	ID    string  `json:"id"`
	Time  int64   `json:"time"`
	Node  uint64  `json:"node"`
	Kind  string  `json:"kind"`
	Group string  `json:"group,omitempty"`
	Shard *uint32 `json:"shard,omitempty"`
	Range uint64  `json:"range,omitempty"`
	Peer  uint64  `json:"peer,omitempty"`
	Text  string  `json:"text"`

	Operation uint64   `json:"operation,omitempty"`
	Related   []uint32 `json:"related,omitempty"` // the other shards of a split or merge
}
