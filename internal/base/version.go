package base

import (
	"cmp"
	"fmt"
	"regexp"
	"strconv"
)

// Release is the version of this source tree. It is a variable only so that the linker can replace it:
// -X github.com/cairndb/cairn/internal/base.Release=1.2.3.
var Release = "0.5.0-dev"

// Version is the major and minor number of a release. It determines compatibility, because a patch release changes no
// format, message or feature.
type Version struct{ Major, Minor uint32 }

var (
	// VersionOldest is the oldest version that may run beside this release, and so the lowest cluster version. A format
	// that this version cannot read needs a version gate, which is declared here (docs/reference/compatibility.md).
	VersionOldest = Version{0, 5}
	// VersionOldestStore is the oldest cluster version whose stores this release opens. If it is below VersionOldest,
	// all nodes of such a cluster must stop before the first one is upgraded.
	VersionOldestStore = Version{0, 4}
)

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

// ClusterVersion decodes a stored cluster version. If none is stored, it returns the zero Version.
func ClusterVersion(stored string) Version {
	v, _ := ParseRelease(stored + ".0")
	return v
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
