package membership

import (
	"fmt"
	"net"
	"regexp"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// maxNameLength is the length of the longest DNS label.
const maxNameLength = 63

var (
	nodeName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]*$`)
	nodeID   = regexp.MustCompile(`^n?[0-9]+$`)
)

// CheckName returns an error if name is not a valid node name. Names that look like node ids are reserved, because
// commands accept both.
func CheckName(name string) error {
	switch {
	case nodeID.MatchString(name):
		return fmt.Errorf("invalid node name %q, because it looks like a node id: use a name such as db-%s",
			name, strings.TrimPrefix(name, "n"))
	case !nodeName.MatchString(name) || len(name) > maxNameLength:
		return fmt.Errorf(
			"invalid node name %q: use up to 63 letters, digits, dots, hyphens and underscores, "+
				"starting with a letter or digit",
			name)
	}
	return nil
}

// DefaultName returns the name of a node without a configured one: the first label of its host, followed by the port
// unless that is the default. This gives the nodes of one machine different names.
func DefaultName(host, advertise string) string {
	name, _, _ := strings.Cut(host, ".")
	_, port, err := net.SplitHostPort(advertise)
	if name == "" || CheckName(name+"-1") != nil {
		name = "node"
	}
	if err == nil && (port != DefaultPort || CheckName(name) != nil) {
		name = withSuffix(name, port)
	}
	return name
}

// withSuffix appends a hyphen and a suffix to a name. It shortens the name if the result would be too long.
func withSuffix(name, suffix string) string {
	room := max(0, maxNameLength-len(suffix)-1)
	return name[:min(len(name), room)] + "-" + suffix
}

// withFinalName returns a copy of n with its final name. self is the node's id, or noNodeID. retired, if not nil, is a
// record whose name becomes free. A node without a configured name keeps its recorded one; a default name that is taken
// gets a numeric suffix.
func (n newcomer) withFinalName(t *nodeTable, self uint64, retired *metapb.NodeRecord) (*newcomer, error) {
	node := proto.CloneOf(n.node)
	n.node = node
	if old := t.byID(self); old != nil && old.record.Name != "" && !node.NameChosen {
		node.Name, node.NameChosen = old.record.Name, old.record.NameChosen
		return &n, nil
	}
	if node.Name == "" {
		return &n, nil // from a version without names
	}
	if err := CheckName(node.Name); err != nil {
		return nil, Refusef("{name}: %v", err)
	}
	holder := func(name string) *metapb.NodeRecord {
		for _, r := range t.records() {
			if r.Name == name && r.NodeId != self && mayReturn(r) && (retired == nil || r.NodeId != retired.NodeId) {
				return r
			}
		}
		return nil
	}
	wanted := node.Name
	for i := 2; holder(node.Name) != nil; i++ {
		if node.NameChosen {
			h := holder(node.Name)
			return nil, Refusef("the name %s is in use by %s at %s: start this node with another {name}",
				wanted, base.NodeID(h.NodeId), h.Address)
		}
		node.Name = withSuffix(wanted, strconv.Itoa(i))
	}
	return &n, nil
}
