package main

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
)

func enumString(prefix, name string) string { return strings.ToLower(strings.TrimPrefix(name, prefix)) }

func localityString(tiers []*metapb.LocalityTier) string {
	var parts []string
	for _, t := range tiers {
		parts = append(parts, t.Key+"="+t.Value)
	}
	return strings.Join(parts, ",")
}

func keyString(k []byte) string {
	q := strconv.Quote(string(k))
	return q[1 : len(q)-1]
}

func orDash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}

// bytesString formats a size with a unit: 1.5 GiB.
func bytesString(n uint64) string {
	units := []string{"B", "KiB", "MiB", "GiB", "TiB", "PiB"}
	f, u := float64(n), 0
	for ; f >= 1024 && u < len(units)-1; u++ {
		f /= 1024
	}
	if f < 10 && u > 0 {
		return fmt.Sprintf("%.1f %s", f, units[u])
	}
	return fmt.Sprintf("%.0f %s", f, units[u])
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// oneLine replaces line breaks, such as those of errors.Join, so that a text fits into a table cell.
func oneLine(text string) string { return strings.ReplaceAll(text, "\n", "; ") }

// timeString formats a time, or returns an empty string for 0.
func timeString(unixMicros int64) string {
	if unixMicros == 0 {
		return ""
	}
	return time.UnixMicro(unixMicros).UTC().Format(time.RFC3339)
}

func formatExpiry(unixMicros int64) string {
	return time.UnixMicro(unixMicros).UTC().Format(time.RFC3339)
}

func positionString(p *metapb.ShardPosition) string {
	return fmt.Sprintf("%d:%d", p.GetEpoch(), p.GetOffset())
}
