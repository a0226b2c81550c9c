package policy

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/metapb"
)

// unlimited is the value of max_loss that lets a copy of any age lead.
const unlimited = "unlimited"

// MaxLoss returns by how much a copy of an asynchronous shard may lag, and still take over. p may be nil.
func MaxLoss(p *metapb.PlacementPolicy) (_ time.Duration, isLimited bool) {
	if p.GetMaxLossMillis() == noLimit {
		return 0, false
	}
	return cmp.Or(time.Duration(p.GetMaxLossMillis())*time.Millisecond, defaultMaxLoss), true
}

// FillLossDefault sets max_loss in the placement of an asynchronous group, unless it is set.
func FillLossDefault(p *metapb.PlacementPolicy) {
	p.MaxLossMillis = cmp.Or(p.MaxLossMillis, millis(defaultMaxLoss))
}

func maxLossKey() Key {
	k := Key{
		Name: "max_loss",
		About: fmt.Sprintf("how far an asynchronous copy may lag, and still take over (default: %s)",
			FormatDuration(defaultMaxLoss)),
		Details: "If the leader fails while all other copies lack older writes, the shard waits for the leader to " +
			"return, or for cairn shard recover. With the value unlimited, a copy of any age takes over, also in a " +
			"shard that is waiting already. A failover can lose a few seconds more than max_loss, because the " +
			"leader must first notice the lag. Only a group with --replication async has this key.",
		Takes:       "unlimited, or a time such as 30s",
		PerKeyspace: true,
		GroupOnly:   true,
		low:         FormatDuration(leastMaxLoss),
		high:        "168h",
	}
	field := func(p *metapb.PolicyRecord) *uint64 { return &ensurePlacement(p).MaxLossMillis }
	return limitKey(k, unlimited, field, func(n uint64) string {
		return FormatDuration(time.Duration(n) * time.Millisecond)
	}, func(s string) (uint64, error) {
		d, err := time.ParseDuration(s)
		if err != nil || d < 0 {
			return 0, errors.New("it is not a time")
		}
		return millis(d), nil
	})
}
