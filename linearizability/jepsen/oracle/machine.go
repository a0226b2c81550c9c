package oracle

import (
	"context"
	"fmt"
	"math"

	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// machine is the truth about a machine.
type machine struct {
	cluster.Machine
	node          *cluster.Node
	id            uint64          // of the node in the cluster
	data          *virtual.Volume // nil if the database is on the machine's large disk
	fault         string          // what has stopped the whole machine
	databaseFault string          // what has stopped only the database
	heals         []func() error  // undo the faults, except that they start no process
}

// unlimited is the room of a large disk.
const unlimited = math.MaxInt

func (m machine) isUp() bool { return m.fault == "" }

// isSound reports whether both the node and the database of a machine work.
func (m machine) isSound() bool { return m.fault == "" && m.databaseFault == "" }

func (m *machine) addHeal(heal func() error) { m.heals = append(m.heals, heal) }

func (m machine) hasPlainLocality() bool { return m.Locality == "zone="+m.Zone }

// room returns the number of further copies that certainly fit on a machine.
func (m machine) room(l cluster.Layout) int {
	if m.data == nil {
		return unlimited
	}
	return max(0, int(safeFill*float64(m.DataBytes))-m.data.Used()) / max(1, copyGrowth*l.ShardBytes)
}

func (m machine) String() string {
	text := fmt.Sprintf("%s (n%d): zone %s, locality %q", m.node.Name, m.id, m.Zone, m.Locality)
	if m.data != nil {
		text += fmt.Sprintf(", %d of %d bytes used", m.data.Used(), m.DataBytes)
	}
	if !m.isSound() {
		text += fmt.Sprintf(", fault %q, database fault %q", m.fault, m.databaseFault)
	}
	return text
}

// meetMachines waits until all nodes have joined, and learns their IDs.
func (o *oracle) meetMachines(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, cluster.OperationTimeout)
	defer cancel()
	for i, n := range o.cluster.Nodes {
		record, err := o.cluster.WaitForRecord(ctx, n, "active", cluster.IsActive)
		if err != nil {
			return err
		}
		m := machine{Machine: o.layout.Machines[i], node: n, id: record.NodeId, data: n.DataVolume}
		o.machines = append(o.machines, m)
	}
	return nil
}

// anyNode returns a random node that is up. The faults always leave one.
func (o *oracle) anyNode() *cluster.Node {
	return o.machines[cluster.OneOf(o.rand, o.where(machine.isUp).indexes()...)].node
}
