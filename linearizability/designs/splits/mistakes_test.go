package splits

// mistake removes one rule of the protocol.
type mistake int

const (
	none mistake = iota

	noPrepare            // a copy counts although it has refused PrepareCut
	noRecall             // the leader proposes while its lease is still lent
	noYield              // the leader reads its position while it still serves
	leaderAlone          // a split needs no follower at the closing position
	mergeByMajorities    // a merge needs only a majority of each shard
	asyncByMajority      // an async split needs only a majority
	resumes              // the leader serves again after it has proposed the cut
	noGeneration         // a late command is applied
	frozenOpens          // a frozen shard opens an epoch
	splitNoFloor         // the epochs of the right shard start again
	mergeNoFloor         // a merged shard ignores the epoch of its right source
	cutAnywhere          // a copy is cut at any position
	followBeforeCut      // a shard gets calls while another copy overlaps it
	noStart              // a copy below the starting position leads
	partialReportsSource // a new copy reports the position of its snapshot
	settledAtOpen        // a shard is settled before Lead returns
	dropAtOnce           // the removal of a replica drops its copy
	oldLookup            // a descriptor from before the claim justifies a drop
	neverDrops           // a copy that cannot be cut stays
	slotReused           // two claims share a slot of the lease file
	healSameShard        // the client accepts only routes of the shard that it knows
	claimsAfterCut       // the results are claimed only after Cut
	resultBeforeSource   // the claim of a result is released before its source is cut
	undoesFinishedCut    // after a crash, a finished Cut counts as failed
	lateCutUnchecked     // the storage does not check the sources of a late Cut
	dropsUnsettled       // a copy whose Cut fails is dropped before the results settle
	uncutIsSilent        // a node with a lagging source does not answer Fence
	laggingAwaitsSettled // a lagging source is kept until the results settle
	unsettledKeepsInSync // the in-sync set of an unsettled shard cannot shrink
	dropsUnconfirmed     // a descriptor suffices as proof that other nodes have the data
	uncutCountsAsLost    // after "shard recover", a node answers Fence before it has cut its copy
	laggingNeverCut      // a recovery cannot use a source that lagged at the split
	recoveredUnsettled   // a recovered shard still requires its starting position
	revivesSource        // a recovery continues a shard that is known to have ended
)

// mistakes has the name of each mistake, the check that it breaks, and the scenario that shows it.
var mistakes = []struct {
	name   string
	breaks string
	scenario
}{
	noPrepare:            {"noPrepare", "progress", scenario{kind: majority}},
	noRecall:             {"noRecall", "one leader", scenario{kind: owner}},
	noYield:              {"noYield", "loss", scenario{kind: majority}},
	leaderAlone:          {"leaderAlone", "majority", scenario{kind: majority}},
	mergeByMajorities:    {"mergeByMajorities", "majority", scenario{kind: majority}},
	asyncByMajority:      {"asyncByMajority", "set aside", scenario{kind: async}},
	resumes:              {"resumes", "progress", scenario{kind: majority}},
	noGeneration:         {"noGeneration", "progress", scenario{kind: majority}},
	frozenOpens:          {"frozenOpens", "progress", scenario{kind: majority}},
	splitNoFloor:         {"splitNoFloor", "epoch", scenario{kind: majority}},
	mergeNoFloor:         {"mergeNoFloor", "epoch", scenario{kind: majority}},
	cutAnywhere:          {"cutAnywhere", "majority", scenario{kind: majority}},
	followBeforeCut:      {"followBeforeCut", "majority", scenario{kind: majority}},
	noStart:              {"noStart", "loss", scenario{kind: majority}},
	partialReportsSource: {"partialReportsSource", "progress", scenario{kind: majority}},
	settledAtOpen:        {"settledAtOpen", "majority", scenario{kind: majority}},
	dropAtOnce:           {"dropAtOnce", "majority", scenario{kind: majority}},
	oldLookup:            {"oldLookup", "majority", scenario{kind: majority}},
	neverDrops:           {"neverDrops", "progress", scenario{kind: majority}},
	slotReused:           {"slotReused", "one leader", scenario{kind: majority}},
	healSameShard:        {"healSameShard", "progress", scenario{kind: majority}},
	claimsAfterCut:       {"claimsAfterCut", "progress", scenario{kind: majority}},
	resultBeforeSource:   {"resultBeforeSource", "progress", scenario{kind: majority}},
	undoesFinishedCut:    {"undoesFinishedCut", "progress", scenario{kind: majority}},
	lateCutUnchecked:     {"lateCutUnchecked", "loss", scenario{kind: majority}},
	dropsUnsettled:       {"dropsUnsettled", "majority", scenario{kind: majority}},
	uncutIsSilent:        {"uncutIsSilent", "progress", scenario{kind: majority}},
	laggingAwaitsSettled: {"laggingAwaitsSettled", "progress", scenario{kind: majority}},
	unsettledKeepsInSync: {"unsettledKeepsInSync", "progress", scenario{kind: witness}},
	dropsUnconfirmed:     {"dropsUnconfirmed", "salvage", scenario{majority, twoDisks}},
	uncutCountsAsLost:    {"uncutCountsAsLost", "salvage", scenario{majority, twoDisks}},
	laggingNeverCut:      {"laggingNeverCut", "progress", scenario{majority, twoNodes}},
	recoveredUnsettled:   {"recoveredUnsettled", "progress", scenario{majority, twoNodes}},
	revivesSource:        {"revivesSource", "progress", scenario{majority, twoNodes}},
}
