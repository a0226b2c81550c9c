// Package support implements store-level support, on which the leases of ranges rest. A supporter S promises a
// requester R that, until a time on S's clock, S neither votes nor campaigns against the leaders on R that it has
// fortified. R knows a time on its own clock until which the promise certainly holds. See docs/design/leases.md.
//
// The only assumption is that every node's clock runs at a rate within m = MaxDrift/1000 of true time. Clock steps
// and skew between nodes do not matter, because times of different nodes are never compared.
//
// A node's incarnation counts its starts, and is durable before the node sends anything. S keeps an epoch for each R in
// memory. S's incarnation and that epoch form the Token of S's current support for R. Tokens only increase.
//
// Requester and Supporter are pure state machines: callers pass the time and send the messages. A node has one of each.
// They are not safe for concurrent use.
//
// # Why a promise outlasts R's reliance on it
//
// R sends a request for support of duration D at time t on its clock. S receives it at time u on its own clock and
// promises support until u + D. When the answer arrives, R relies on the support until t + D·(1 − 2m). In true
// time, u is later than t, and S's promise lasts at least D/(1 + m) after u. R relies on it for at most
// D·(1 − 2m)/(1 − m) after t, which is less:
//
//	(1 − 2m)(1 + m) = 1 − m − 2m² < 1 − m
//
// Failures do not change this:
//
//   - Lost, delayed or duplicated requests only extend a promise, or do nothing. Lost or delayed answers leave R with
//     an earlier time. R ignores answers to requests that it no longer remembers.
//   - S withdraws support only after its clock has passed the end of the promise. Then the token increases. R's
//     reliance under the old token had ended by then, and fortifications under it no longer count.
//   - If S restarts, it has a new incarnation, hence a new token, and does not know its earlier promises. For
//     MaxDuration after the start it is Silent: it neither votes nor campaigns in any range. No promise is longer than
//     that.
//   - If R restarts, the process that relied on the promises is gone. S learns the new incarnation from the next
//     request, ends the old promises at once, and uses a new token. It ignores late requests of the old incarnation.
//   - If R or S pauses, its clock continues. R checks its clock again after each read under a lease.
//
// # Why at most one replica of a range holds a lease
//
// Package raftgroup implements this part: the leader in lease.go and leaseview.go, the followers in fortify.go. A
// leader in term T asks its followers to fortify it. A follower S does so if it follows that leader in T and S's node
// supports the leader's node R, and responds with the token of that support. From then on, S drops vote requests and
// does not campaign, until one of these happens: its node withdraws the support; R's replica says that it no longer
// leads; a later term has a leader; or the leader itself asks a replica to campaign in its place. The lease lasts, on
// R's clock, until the latest time until which a quorum supports R under the tokens with which its replicas fortified
// the leader in T. The leader's own replica counts as supporting it without limit. A joint configuration needs a quorum
// of both halves. A read checks the lease, reads the applied state, and checks the lease again.
//
// Assume that L, on node R, holds a lease in term T at some moment, and that another replica was elected in a later
// term before that moment. Its votes came from a quorum of a configuration that overlaps with L's applied one: quorums
// of consecutive configurations, simple or joint, intersect, and no replica is more than one configuration ahead of a
// leader. So some S is in both quorums.
//
//   - S is L itself. To vote, it had to step down first. The driver revokes the lease from readers before it sends the
//     step's messages, including the vote, even if L was about to publish a newer view of the lease. A read that checks
//     the lease after that finds none.
//   - S fortified L in T under the token that the lease counts, and voted because its node had withdrawn that support.
//     Then its promises had ended, and so had R's reliance on that token (see above).
//   - S voted because R's replica said that it no longer leads in T. The replica says so only after it has stepped down
//     and revoked the lease, and it never leads in T again, because a term is won once. The message may arrive late,
//     twice or never, since it only concerns that term.
//   - S voted because it knew a leader of a term after T. That leader was elected earlier, and by this same argument
//     not while L held its lease.
//   - S restarted after it fortified L. Its token now has another incarnation, so the lease counts S only until R
//     learns a newer token or the support expires. Until then S is silent, since no promise is longer than MaxDuration.
//     This does not apply to the first process of a node, nor to replicas that the current process created: no earlier
//     process made promises for them.
//   - S never fortified L in T, or only under a token that is not S's newest. Then the lease did not count S.
//   - S voted in an election that a leader requested (a leadership transfer). L relinquished its lease for the rest of
//     T, and revoked it from readers, before the request. A request of an earlier term is ignored, because the target
//     campaigns in the term after its own.
//
// If L restarts, its lease ends with the process. If R pauses, its clock continues. Clocks are never compared with each
// other.
//
// A lease that is lent to a storage agent cannot be revoked at once, and may outlast the process. Then the node delays
// its votes, releases and, after a restart, its requests for support until the loan ends: see raftgroup/lent.go and
// meta/shards/leadership.
//
// # Why no follower stays bound forever
//
// A fortified follower has no election timer. While the nodes support each other, it waits for a message that its
// leader no longer leads. A leader that steps down sends this release to every follower that it asked to fortify it,
// even if no answer arrived, and resends it until it is acknowledged. It does the same for replicas that were removed
// from the range. If a fortification arrives when its target no longer leads in that term, or no longer exists, the
// target's node sends a release then. A release also counts if its sender has since been removed from the range.
// Finally, a follower that withholds a vote asks its leader whether it still leads. After the support has ended, a
// follower waits for a limited time: see raftgroup/patience.go.
//
// # Why a read under a lease is recent enough
//
// Writes that were acknowledged before L was elected are in L's log, and are applied once an entry of T is applied.
// Until then, the lease is not published. Writes that are acknowledged while L leads have been applied by L. However, a
// follower may apply an entry that L has committed but not applied yet, and show it to its own readers, who asked L for
// the read index. So L publishes the commit index to its readers before it sends the messages that announce it to
// followers. Until L has applied that index, a read does not use the lease: it uses ReadIndex, which waits until the
// index is applied.
package support
