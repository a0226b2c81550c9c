package membership

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// A node with an empty store and --bootstrap-expect 1 needs no consent. It cannot tell from its own disk whether this
// is its first start, or whether it has founded a cluster before and has lost its store. But the other members of such
// a cluster keep trying to connect to its address. So the node first listens for JoinConfig.ListenTime, and creates no
// cluster if a member calls.
//
// The node cannot authenticate that caller, because it has lost its credentials too. So a call only keeps the node from
// creating a cluster automatically. It never stops a member, and an operator can overrule it with Init.

// OnMemberCall records that a member of some cluster, on the given host, has tried to connect to this node as its peer.
// It may be called from any goroutine at any time.
func (j *Joiner) OnMemberCall(host string) { j.memberCall.CompareAndSwap(nil, &host) }

// whyNotFoundAlone returns why this node must not create a cluster on its own now, or nil.
func (j *Joiner) whyNotFoundAlone() error {
	if j.cfg.Expect != 1 || j.cfg.ListenTime == 0 {
		return nil
	}
	if host := j.memberCall.Load(); host != nil {
		return base.SettingErrorf("a node on %s expects a member of its cluster at this address, so this node does "+
			"not create a second cluster: if it has lost its store, start it with {replace-lost}, and with that "+
			"cluster's nodes in {join}; to create a cluster anyway, run cairn init", *host)
	}
	if time.Now().Before(j.listenUntil) {
		return base.SettingErrorf("listening for %s for nodes of an existing cluster, before creating a new one",
			j.cfg.ListenTime)
	}
	return nil
}
