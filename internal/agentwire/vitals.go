package agentwire

import (
	"strings"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// EncodeVitals encodes the vitals that a storage has reported.
func EncodeVitals(v shard.Vitals) *metapb.StorageVitals {
	out := &metapb.StorageVitals{Measured: true, Conditions: EncodeConditions(v.Conditions)}
	if len(v.Pools) > 0 {
		out.Pools = make(map[string]*metapb.Pool, len(v.Pools))
	}
	for use, p := range v.Pools {
		out.Pools[string(use)] = &metapb.Pool{Id: p.ID, Capacity: p.Capacity, Used: p.Used}
	}
	if t := v.Traffic; t != nil {
		out.Traffic = &metapb.Traffic{
			Series:   t.Series,
			Requests: t.Requests,
			Errors:   t.Errors,
			Micros:   t.Micros,
			InFlight: t.InFlight,
		}
	}
	return out
}

// DecodeVitals reverses EncodeVitals.
func DecodeVitals(m *metapb.StorageVitals) shard.Vitals {
	out := shard.Vitals{Conditions: DecodeConditions(m.GetConditions())}
	if len(m.GetPools()) > 0 {
		out.Pools = make(map[shard.Use]shard.Pool, len(m.Pools))
	}
	for use, p := range m.GetPools() {
		out.Pools[shard.Use(use)] = shard.Pool{ID: p.GetId(), Capacity: p.GetCapacity(), Used: p.GetUsed()}
	}
	if t := m.GetTraffic(); t != nil {
		out.Traffic = &shard.Traffic{
			Series:   t.Series,
			Requests: t.Requests,
			Errors:   t.Errors,
			Micros:   t.Micros,
			InFlight: t.InFlight,
		}
	}
	return out
}

// EncodeConditions encodes conditions. It replaces invalid UTF-8, which a text may quote from a server's log, and which
// would make the whole message fail.
func EncodeConditions(all shard.Conditions) []*metapb.Condition {
	return ConvertAll(all, func(c shard.Condition) *metapb.Condition {
		return &metapb.Condition{
			Kind:    validText(c.Kind),
			Text:    validText(c.Text),
			Remedy:  validText(c.Remedy),
			Effect:  metapb.Effect(min(c.Effect, shard.Down)),
			Done:    c.Done,
			Total:   c.Total,
			Corrupt: c.Corrupt,
			Risk:    c.Risk,
			Busy:    c.Busy,
			Hung:    c.Hung,
		}
	})
}

// DecodeConditions reverses EncodeConditions. An unknown effect becomes Down.
func DecodeConditions(all []*metapb.Condition) shard.Conditions {
	return ConvertAll(all, func(c *metapb.Condition) shard.Condition {
		return shard.Condition{
			Kind:    c.GetKind(),
			Text:    c.GetText(),
			Remedy:  c.GetRemedy(),
			Effect:  shard.Effect(min(uint32(c.GetEffect()), uint32(shard.Down))),
			Done:    c.GetDone(),
			Total:   c.GetTotal(),
			Corrupt: c.GetCorrupt(),
			Risk:    c.GetRisk(),
			Busy:    c.GetBusy(),
			Hung:    c.GetHung(),
		}
	})
}

func validText(s string) string { return strings.ToValidUTF8(s, "?") }

// convertUses converts the keys of a map of bytes by use. It returns nil for an empty map.
func convertUses[To, From ~string](in map[From]int64) (out map[To]int64) {
	if len(in) > 0 {
		out = make(map[To]int64, len(in))
	}
	for use, bytes := range in {
		out[To(use)] = bytes
	}
	return out
}
