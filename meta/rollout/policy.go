package rollout

import (
	"cmp"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
	"unicode"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/operation"
)

// zoneStage names the stage that changes the remaining nodes in the failure domain of the first changed node.
const zoneStage = "zone"

// WithDefaults returns a copy of a policy, which may be nil, with its zero values replaced.
func WithDefaults(p *metapb.RolloutPolicy) *metapb.RolloutPolicy {
	out := &metapb.RolloutPolicy{}
	proto.Merge(out, p)
	if len(out.Stages) == 0 {
		out.Stages = []string{"1", zoneStage, "25%"}
	}
	out.SettleMillis = cmp.Or(out.SettleMillis, uint64(operation.SettleTime.Milliseconds()))
	out.BakeMillis = cmp.Or(out.BakeMillis, uint64(defaultBake.Milliseconds()))
	out.DeadlineMillis = cmp.Or(out.DeadlineMillis, uint64(defaultDeadline.Milliseconds()))
	out.MaxSlowdown = cmp.Or(out.MaxSlowdown, defaultSlowdown)
	return out
}

func checkPolicy(r *metapb.Rollout) error {
	p := r.Policy
	switch {
	case max(p.SettleMillis, p.BakeMillis, p.DeadlineMillis, r.TtlMillis) > uint64(maxDuration.Milliseconds()):
		return fmt.Errorf("durations must not exceed a year")
	case millis(p.BakeMillis) < minBake:
		return fmt.Errorf("a bake time of %s is too short: want at least %s", millis(p.BakeMillis), minBake)
	case math.IsNaN(p.MaxSlowdown) || p.MaxSlowdown > 0 && p.MaxSlowdown <= 1:
		return fmt.Errorf("a slowdown of %g would fail healthy nodes: want more than 1", p.MaxSlowdown)
	case max(len(p.Stages), len(p.Checks)) > maxPolicyItems:
		return fmt.Errorf("want at most %d stages and %[1]d checks", maxPolicyItems)
	}
	for _, stage := range p.Stages {
		if stageSize(stage, 1 /* total */, 1 /* firstDomain */) <= 0 {
			return fmt.Errorf("invalid stage %q: want a number of nodes, a percentage such as 25%%, or %s",
				stage, zoneStage)
		}
	}
	for _, check := range p.Checks {
		if hasUserInfo(check) {
			return fmt.Errorf(
				"the URL of a check must not have a user or password, because viewers and debug bundles show it: " +
					"use a program in the checks/ directory of each node's store")
		}
		if len(check) > maxCheckBytes || strings.ContainsFunc(check, unicode.IsControl) ||
			!IsURL(check) && CheckDocumentName(check) != nil {
			return fmt.Errorf(
				"invalid check %q: want an HTTP URL, "+
					"or the name of a program in the checks/ directory of each node's store",
				check)
		}
	}
	return nil
}

// IsURL reports whether a check is an HTTP request, as opposed to a program.
func IsURL(check string) bool {
	scheme, rest, _ := strings.Cut(check, "://")
	return (scheme == "http" || scheme == "https") && rest != ""
}

// hasUserInfo reports whether a URL has a user or password before its host.
func hasUserInfo(url string) bool {
	_, authority, _ := strings.Cut(url, "://")
	if end := strings.IndexAny(authority, "/?#"); end >= 0 {
		authority = authority[:end]
	}
	return strings.Contains(authority, "@")
}

// stageSize returns the number of nodes that have the change at the end of a stage, or 0 if the stage is invalid.
func stageSize(stage string, total, firstDomain int) int {
	if stage == zoneStage {
		return firstDomain
	}
	number, percent := strings.CutSuffix(stage, "%")
	n, err := strconv.ParseUint(number, 10, 20)
	switch {
	case err != nil || percent && n > 100:
		return 0
	case percent:
		return (total*int(n) + 99) / 100
	}
	return int(n)
}

func millis(n uint64) time.Duration { return time.Duration(n) * time.Millisecond }
