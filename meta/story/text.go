package story

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

func (p part) String() string {
	if p.group == "" {
		return base.RangeID(p.rangeID).String()
	}
	return fmt.Sprintf("%s/%d", p.group, p.shard)
}

// countParts returns the number of different shards and ranges that events are about.
func countParts(events []*clusterpb.Event) int {
	parts := map[part]bool{}
	for _, e := range events {
		parts[partOf(e)] = true
	}
	return len(parts)
}

// nameParts returns "orders/3" or "8 shards" for events, of which there is at least one.
func nameParts(events []*clusterpb.Event, incomplete bool) string {
	n := countParts(events)
	if n == 1 && !incomplete {
		return partOf(events[0]).String()
	}
	noun := "shard"
	if slices.ContainsFunc(events, func(e *clusterpb.Event) bool { return e.Shard == nil }) {
		noun = "range"
	}
	return atLeast(incomplete) + count(n, noun)
}

func atLeast(incomplete bool) string {
	if incomplete {
		return "at least "
	}
	return ""
}

func count(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprint(n, " ", plural(noun))
}

func plural(noun string) string {
	if stem, ok := strings.CutSuffix(noun, "y"); ok {
		return stem + "ies"
	}
	return noun + "s"
}

func nodeName(id uint64) string { return base.NodeID(id).String() }

// nameNodes returns "n1, n2 and n3", or the number of nodes if they are many. It ignores zeros and duplicates.
func (f *folder) nameNodes(ids []uint64) string {
	ids = slices.Compact(slices.Sorted(slices.Values(ids)))
	slices.SortStableFunc(ids, func(a, b uint64) int { // in the order of the names that the reader will see
		x, y := f.nodes[a].GetNode().GetName(), f.nodes[b].GetNode().GetName()
		return cmp.Or(cmp.Compare(len(x), len(y)), cmp.Compare(x, y))
	})
	var names []string
	for _, id := range ids {
		if id != 0 {
			names = append(names, nodeName(id))
		}
	}
	switch last := len(names) - 1; {
	case len(names) > maxNamedNodes:
		return count(len(names), "node")
	case last > 0:
		return strings.Join(names[:last], ", ") + " and " + names[last]
	}
	return strings.Join(names, "")
}

func recorders(events []*clusterpb.Event) (nodes []uint64) {
	for _, e := range events {
		nodes = append(nodes, e.NodeId)
	}
	return nodes
}

// prefixed returns prefix + text, or "" if the text is empty.
func prefixed(prefix, text string) string {
	if text == "" {
		return ""
	}
	return prefix + text
}

// join joins the texts that are not empty.
func join(separator string, texts ...string) string {
	return strings.Join(slices.DeleteFunc(texts, func(s string) bool { return s == "" }), separator)
}

// duration formats microseconds. It returns "" unless they are positive, which means that nothing was measured.
func duration(micros int64) string {
	switch d := time.Duration(micros) * time.Microsecond; {
	case d <= 0:
		return ""
	case d < 100*time.Millisecond:
		return fmt.Sprintf("%d ms", max(1, d.Round(time.Millisecond).Milliseconds()))
	case d < 10*time.Second:
		return fmt.Sprintf("%.1f s", d.Seconds())
	case d < 2*time.Minute:
		return fmt.Sprintf("%.0f s", d.Seconds())
	case d < 2*time.Hour:
		return fmt.Sprintf("%.0f min", d.Minutes())
	default:
		return fmt.Sprintf("%.1f h", d.Hours())
	}
}
