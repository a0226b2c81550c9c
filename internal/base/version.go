package base

import (
	"cmp"
	"fmt"
	"regexp"
	"strconv"
)

// Release is the version of this source tree.
const Release = "0.4.0"

// Version is the major and minor number of a release. It determines compatibility, because a patch release changes no
// format, message or feature.
type Version struct{ Major, Minor uint32 }

// VersionOldest is the oldest cluster version in which this release runs. Every node understands the formats of this
// version, so they need no version gate.
var VersionOldest = Version{0, 3}

var releaseFormat = regexp.MustCompile(`^v?([0-9]{1,9})\.([0-9]{1,9})\.[0-9]{1,9}([-+][0-9A-Za-z.+-]*)?$`)

// ParseRelease returns the version of a release, which has the form MAJOR.MINOR.PATCH with an optional pre-release or
// build suffix.
func ParseRelease(s string) (Version, error) {
	m := releaseFormat.FindStringSubmatch(s)
	if m == nil {
		return Version{}, fmt.Errorf("invalid version %q: must have the form MAJOR.MINOR.PATCH", s)
	}
	major, _ := strconv.Atoi(m[1]) // nine digits fit
	minor, _ := strconv.Atoi(m[2])
	return Version{uint32(major), uint32(minor)}, nil
}

// ClusterVersion decodes a stored cluster version. If none is stored, it returns 0.1, which did not store its version.
func ClusterVersion(stored string) Version {
	if v, err := ParseRelease(stored + ".0"); err == nil {
		return v
	}
	return Version{0, 1}
}

func (v Version) String() string { return fmt.Sprintf("%d.%d", v.Major, v.Minor) }

// Less reports whether v is older than w.
func (v Version) Less(w Version) bool {
	return cmp.Or(cmp.Compare(v.Major, w.Major), cmp.Compare(v.Minor, w.Minor)) < 0
}

// Require returns a *Refused unless a cluster of version v has reached a gate.
func (v Version) Require(gate Version) error {
	if v.Less(gate) {
		return &Refused{
			For: RefusedState, Reason: fmt.Sprintf("this needs cluster version %s, and the cluster has %s", gate, v),
			Instead: "upgrade all nodes, then run cairn upgrade finalize",
		}
	}
	return nil
}

// CheckRelease returns an error unless a release may run in a cluster of version v: it must have that version or the
// next one.
func (v Version) CheckRelease(release string) error {
	w, err := ParseRelease(release)
	switch next := (Version{v.Major, v.Minor + 1}); {
	case err != nil:
		return err
	case w.Less(v):
		return fmt.Errorf("version %s is older than the cluster, which was finalized at %s: use a release of %[2]s",
			release, v)
	case next.Less(w):
		return fmt.Errorf("version %s is too new for a cluster of version %s: upgrade to %s first, and finalize that",
			release, v, next)
	}
	return nil
}
