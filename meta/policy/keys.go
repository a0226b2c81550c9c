package policy

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/calendar"
)

// Key is a policy setting.
type Key struct {
	Name         string
	About        string // one line, for tables
	Details      string // sentences that follow About in the reference
	Takes        string // description of valid values
	PerKeyspace  bool   // keyspaces may override it
	GroupOnly    bool   // only shard groups have it
	Get          func(*metapb.PolicyRecord) string
	set          func(*metapb.PolicyRecord, string) error
	low          string // minimum value as text; empty: none
	high         string // maximum value as text
	numericValue func(*metapb.PolicyRecord) uint64

	PartitionedOnly bool // among the shard groups, only the partitioned ones have it
}

// unset is the text for the default value. Assigning it resets a key.
const unset = "default"

// Keys returns all settings in display order.
func Keys() []Key {
	return slices.Concat(
		placementKeys(), roleKeys(), splitKeys(), backupKeys(), snapshotKeys(), failureKeys(), movementKeys(),
		upgradeKeys())
}

// Values describes the valid values, with their limits.
func (k Key) Values() string {
	if k.low == "" {
		return k.Takes
	}
	kind, _, _ := strings.Cut(k.Takes, " such as ") // the limits serve as examples
	return fmt.Sprintf("%s from %s to %s", kind, k.low, k.high)
}

// Scope describes where the key can be set. It returns "" if only the cluster has the key.
func (k Key) Scope() string {
	switch {
	case k.GroupOnly && k.PartitionedOnly:
		return "only per partitioned shard group"
	case k.GroupOnly:
		return "only per shard group"
	case k.PartitionedOnly:
		return "also per keyspace or partitioned shard group"
	case k.PerKeyspace:
		return "also per keyspace or shard group"
	}
	return ""
}

// Set applies an assignment KEY=VALUE to a record. The value "default" resets the key.
func Set(p *metapb.PolicyRecord, assignment string) error {
	name, value, ok := strings.Cut(assignment, "=")
	if !ok {
		return fmt.Errorf("%q is not KEY=VALUE, such as replace_after=5m", assignment)
	}
	var names []string
	for _, k := range Keys() {
		if k.Name == name {
			return k.Set(p, value)
		}
		names = append(names, k.Name)
	}
	return fmt.Errorf("unknown key %q (valid keys: %s)", name, strings.Join(names, ", "))
}

// Set parses a value and stores it in a record.
func (k Key) Set(p *metapb.PolicyRecord, value string) error {
	if p.KeyspaceId != 0 && !k.PerKeyspace {
		return fmt.Errorf("%s applies to the whole cluster: set it without --keyspace", k.Name)
	}
	if err := k.set(p, value); err != nil {
		return fmt.Errorf("%s=%s: %w: give %s, or %s", k.Name, Abbreviate(value), err, k.Takes, unset)
	}
	if why := k.violation(p); why != "" {
		return fmt.Errorf("%s=%s: %s", k.Name, value, why)
	}
	return nil
}

// violation returns why the key's value is invalid, or an empty string.
func (k Key) violation(p *metapb.PolicyRecord) string {
	if k.numericValue == nil || k.numericValue(p) == 0 {
		return ""
	}
	probe := &metapb.PolicyRecord{}
	bound := func(text string) uint64 {
		if k.set(probe, text) != nil {
			return 0 // unreachable: the limits are constants below, and tested
		}
		return k.numericValue(probe)
	}
	if n := k.numericValue(p); n < bound(k.low) || n > bound(k.high) {
		return fmt.Sprintf("it must be from %s to %s", k.low, k.high)
	}
	return ""
}

func placementKeys() []Key {
	return []Key{
		numberKey("replicas", "the number of voting replicas of each range", 1, base.MaxVoters, perKeyspace,
			func(p *metapb.PolicyRecord) *uint32 { return &ensurePlacement(p).Replicas },
		).withDetails("Three replicas survive the loss of one node, and five the loss of two. Cairn's own keyspaces " +
			"(root, meta and sys) have five replicas by default, or three in a cluster of fewer than " +
			"five nodes, or if only three can keep the promise survive. " +
			"Witnesses and observers are not counted."),
		surviveKey(),
		constraintsKey("constraints", "which nodes must, must not, or should hold replicas",
			func(p *metapb.PolicyRecord) *[]*metapb.Constraint { return &ensurePlacement(p).Constraints },
		).withDetails("Each constraint starts with + (required), - (forbidden) or ~ (preferred), and names a " +
			"locality tier or an attribute. It applies to all replicas unless it ends with a count. For " +
			"example, +region=eu:2 requires two replicas in the region eu."),
		constraintsKey("leaders", "which nodes should hold the leaders, in order of preference",
			func(p *metapb.PolicyRecord) *[]*metapb.Constraint { return &ensurePlacement(p).Leaders },
		).withDetails("The first entry that matches the node of a voting replica applies. By default, Cairn prefers " +
			"nodes that are near a majority of the replicas."),
	}
}

func surviveKey() Key {
	k := tierKey("survive", "the loss that every range must survive (default: the most that the nodes have allowed)",
		func(p *metapb.PolicyRecord) *string { return &ensurePlacement(p).Survive })
	k.Takes, k.PerKeyspace = "none, node, or the key of a locality tier such as zone", true
	return k.withDetails("This is the promise that cairn status checks. Cairn always spreads replicas as widely " +
		"as it can. But after a whole zone has failed, a range that need not survive that loss is repaired even if " +
		"its replicas must then share a zone. The default rises when you add nodes or zones, but does " +
		"not fall when they are lost or removed. Cairn's own keyspaces (root, meta and sys) owe the strongest " +
		"promise of any other keyspace or shard group.")
}

func failureKeys() []Key {
	return []Key{
		failoverAfterKey(),
		maxLossKey(),
		durationKey("replace_after", "how long a node or a copy may fail before it is replaced",
			func(p *metapb.PolicyRecord) *uint64 { return &ensureCluster(p).FailedAfterMillis },
		).withDetails("Choose a time longer than a reboot takes, so that a reboot copies no data. This key does not " +
			"delay the failover of leaders. Cairn's own keyspaces (root, meta and sys) are small and the cluster " +
			"depends on them, so their replicas are replaced after at most 30s. The key also applies to a copy of a " +
			"shard that is down or unfit on a live node, unless it makes progress. Failures add up: the time for " +
			"which a node or a copy works is subtracted from the time for which it has failed."),
		percentKey("failed_share", "the share of failed nodes above which repairs start as trials", 10, 1000,
			func(p *metapb.PolicyRecord) *uint32 { return &ensureCluster(p).FailedSharePermille },
		).withDetails("A failure of many nodes is often temporary, and copying all their data could overload the " +
			"others. Cairn counts, for each shard group, the failing nodes and databases that still hold replicas. " +
			"Above half of this share, it replaces replicas slowly. Above this share, it starts with one replica, " +
			"and doubles their number whenever a new one has worked for a minute."),
		tierKey("failed_tier", "the locality tier within which failed_share also applies",
			func(p *metapb.PolicyRecord) *string { return &ensureCluster(p).FailedTier },
		).withDetails("With the value zone, Cairn also counts the failed nodes of each zone separately. With the " +
			"value none, it counts them only in the whole cluster."),
	}
}

func movementKeys() []Key {
	return []Key{
		numberKey("moves_per_node", "how many replicas may move to or from one node at a time", 1, 64, clusterWide,
			func(p *metapb.PolicyRecord) *uint32 { return &ensureCluster(p).MovesPerNode },
		).withDetails("A higher value speeds up repairs and decommissioning, but puts more load on the node. A " +
			"replica below 1MiB counts as a quarter. In a repair, the limit also applies to the copies that a " +
			"leader sends."),
		numberKey("moves", "how many replicas one scheduler may move at a time", 1, 4096, clusterWide,
			func(p *metapb.PolicyRecord) *uint32 { return &ensureCluster(p).Moves },
		).withDetails("This limit applies in addition to moves_per_node."),
		sizeKey("snapshot_rate", "how many bytes per second a node may send to create replicas elsewhere",
			func(p *metapb.PolicyRecord) *uint64 { return &ensureCluster(p).SnapshotBytesPerSecond },
		).withDetails("The limit applies separately to Cairn's own ranges and to each shard group, and a change " +
			"reaches the transfers that are running. While they slow down the clients, a node lowers the rate, down " +
			"to 8MiB. For a shard group, it goes down to an eighth of the limit if that is less, but not below 1MiB."),
		percentKey("pause_latency", "the write latency, relative to normal, above which a node's moves pause",
			1000, 100_000,
			func(p *metapb.PolicyRecord) *uint32 { return &ensureCluster(p).PauseLatencyPermille },
		).withDetails("With 200%, new moves wait while writes on the node, or the requests of its database, take " +
			"more than twice as long as usual. Running transfers slow down from half of that increase on, at 150%."),
		percentKey("imbalance", "how far a node may deviate from the mean before Cairn rebalances", 5, 1000,
			func(p *metapb.PolicyRecord) *uint32 { return &ensureCluster(p).ImbalancePermille },
		).withDetails("A lower value spreads the replicas more evenly, but moves them more often."),
		numberKey("scatter_width", "with how many other nodes a node should share ranges at most",
			8, 10_000, clusterWide,
			func(p *metapb.PolicyRecord) *uint32 { return &ensureCluster(p).ScatterWidth },
		).withDetails("A lower value means less traffic between nodes, and a lower risk that two failures cost a " +
			"range its quorum."),
		onOffKey("balance", "whether Cairn moves replicas to balance the nodes",
			func(p *metapb.PolicyRecord) *bool { return &ensureCluster(p).NoBalance },
		).withDetails("Cairn replaces the replicas of failed nodes even if this is off."),
		windowKey(),
	}
}

func windowKey() Key {
	return Key{
		Name:  "maintenance_window",
		About: "when voluntary switchovers and moves may start (default: always)",
		Details: "Outside the window, balancing, the preferences for leaders and replicas, and rollouts wait. " +
			"Repairs, failovers and rollbacks never wait, and neither does a transfer, a move or a drain that you " +
			"request. The days and the time zone are optional: the default is every day, in UTC.",
		Takes: "days, hours and a time zone such as 'Sat,Sun 02:00-05:00 Europe/Berlin'",
		Get:   func(p *metapb.PolicyRecord) string { return cmp.Or(p.GetCluster().GetMaintenanceWindow(), unset) },
		set: func(p *metapb.PolicyRecord, value string) error {
			if value == unset {
				value = ""
			}
			if _, err := calendar.ParseWindow(value); err != nil {
				return err
			}
			ensureCluster(p).MaintenanceWindow = value
			return nil
		},
	}
}

func upgradeKeys() []Key {
	return []Key{
		durationKey("finalize_after", "how long all nodes must run a new version before Cairn finalizes the upgrade",
			func(p *metapb.PolicyRecord) *uint64 { return &ensureCluster(p).FinalizeAfterMillis },
		).withDetails("By default, an upgrade can be undone until you run cairn upgrade finalize."),
	}
}

func (k Key) withDetails(details string) Key {
	k.Details = details
	return k
}

// ensurePlacement and ensureCluster return a part of a record, and create it if it is missing.
func ensurePlacement(p *metapb.PolicyRecord) *metapb.PlacementPolicy {
	if p.Placement == nil {
		p.Placement = &metapb.PlacementPolicy{}
	}
	return p.Placement
}

func ensureCluster(p *metapb.PolicyRecord) *metapb.ClusterPolicy {
	if p.Cluster == nil {
		p.Cluster = &metapb.ClusterPolicy{}
	}
	return p.Cluster
}

// nonNilView returns a read-only version of p in which Placement and Cluster are not nil. It does not modify p.
func nonNilView(p *metapb.PolicyRecord) *metapb.PolicyRecord {
	if p.GetPlacement() != nil && p.GetCluster() != nil {
		return p
	}
	out := &metapb.PolicyRecord{Placement: p.GetPlacement(), Cluster: p.GetCluster()}
	ensurePlacement(out)
	ensureCluster(out)
	return out
}

// numeric adds the accessors to a key with a numeric value. field returns the address of the value in a record. The
// value 0 means unset.
func numeric[T uint32 | uint64](
	k Key, field func(*metapb.PolicyRecord) *T, format func(uint64) string, parse func(string) (uint64, error),
) Key {
	k.numericValue = func(p *metapb.PolicyRecord) uint64 { return uint64(*field(nonNilView(p))) }
	k.Get = func(p *metapb.PolicyRecord) string {
		if n := *field(nonNilView(p)); n != 0 {
			return format(uint64(n))
		}
		return unset
	}
	k.set = func(p *metapb.PolicyRecord, value string) error {
		if value == unset {
			*field(p) = 0
			return nil
		}
		n, err := parse(value)
		switch {
		case err != nil:
			return err
		case n == 0 && k.low != "0":
			return errors.New("must be greater than 0")
		case uint64(T(n)) != n:
			return errors.New("too large")
		}
		*field(p) = T(n)
		return nil
	}
	return k
}

// Values for the overridable argument of numberKey.
const (
	perKeyspace = true
	clusterWide = false
)

func numberKey(name, about string, low, high int, overridable bool, field func(*metapb.PolicyRecord) *uint32) Key {
	k := Key{
		Name:        name,
		About:       about,
		Takes:       "a number",
		PerKeyspace: overridable,
		low:         strconv.Itoa(low),
		high:        strconv.Itoa(high),
	}
	return numeric(k, field, formatNumber, parseNumber)
}

func formatNumber(n uint64) string { return strconv.FormatUint(n, 10) }

func parseNumber(s string) (uint64, error) {
	n, err := strconv.ParseUint(s, 10, 32)
	if err != nil {
		return 0, fmt.Errorf("it is not a number")
	}
	return n, nil
}

func durationKey(name, about string, field func(*metapb.PolicyRecord) *uint64) Key {
	k := Key{Name: name, About: about, Takes: "a time such as 30s or 5m", low: "1s", high: "168h"}
	return numeric(k, field, func(n uint64) string {
		return FormatDuration(time.Duration(n) * time.Millisecond)
	}, func(s string) (uint64, error) {
		d, err := time.ParseDuration(s)
		if err != nil || d <= 0 {
			return 0, fmt.Errorf("it is not a time")
		}
		return uint64(d.Milliseconds()), nil
	})
}

// failoverAfterKey returns the key failover_after. Unlike for the other keys, a stored 0 means zero instead of the
// default.
func failoverAfterKey() Key {
	return Key{
		Name: "failover_after",
		About: fmt.Sprintf("how long to wait for a silent leader (default: %s, or longer if the database asks)",
			defaultFailoverAfter),
		Details: "A leader that returns within this time continues without a failover. Cairn does not wait for a " +
			"process that is known to have ended.",
		Takes:        "a time such as 0, 500ms or 10s",
		PerKeyspace:  true,
		low:          "0",
		high:         FormatDuration(maxFailoverAfter),
		numericValue: func(p *metapb.PolicyRecord) uint64 { return p.GetPlacement().GetFailoverAfterMillis() },
		Get: func(p *metapb.PolicyRecord) string {
			if n := nonNilView(p).Placement.FailoverAfterMillis; n != nil {
				return FormatDuration(time.Duration(*n) * time.Millisecond)
			}
			return unset
		},
		set: func(p *metapb.PolicyRecord, value string) error {
			switch d, err := time.ParseDuration(value); {
			case value == unset:
				ensurePlacement(p).FailoverAfterMillis = nil
			case err != nil:
				return errors.New("it is not a time")
			case d < 0:
				return errors.New("it must not be negative")
			case d > 0 && d < time.Millisecond:
				return errors.New("it must be 0, or at least 1ms")
			default:
				ensurePlacement(p).FailoverAfterMillis = new(millis(d))
			}
			return nil
		},
	}
}

// FormatDuration omits trailing zero units: 5m, not 5m0s.
func FormatDuration(d time.Duration) string {
	s := d.String()
	if strings.HasSuffix(s, "m0s") {
		s = strings.TrimSuffix(s, "0s")
	}
	if strings.HasSuffix(s, "h0m") {
		s = strings.TrimSuffix(s, "0m")
	}
	return s
}

// percentKey returns a key that is shown in percent. Its stored value, low and high are in thousandths.
func percentKey(name, about string, low, high uint64, field func(*metapb.PolicyRecord) *uint32) Key {
	format := func(n uint64) string { return strconv.FormatFloat(float64(n)/10, 'f', -1, 64) + "%" }
	k := Key{Name: name, About: about, Takes: "a share such as 30%", low: format(low), high: format(high)}
	return numeric(k, field, format, func(s string) (uint64, error) {
		number, percent := strings.CutSuffix(s, "%")
		f, err := strconv.ParseFloat(number, 64)
		if err != nil || !percent || f < 0 || f > math.MaxUint32/10 || math.Abs(f*10-math.Round(f*10)) > 1e-6 {
			return 0, fmt.Errorf("it is not a percentage with at most one decimal place")
		}
		return uint64(math.Round(f * 10)), nil
	})
}

// units lists the units of sizes, largest first.
var units = []struct {
	name  string
	bytes uint64
}{{"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}}

func sizeKey(name, about string, field func(*metapb.PolicyRecord) *uint64) Key {
	k := Key{Name: name, About: about, Takes: "a size such as 64MiB", low: "1MiB", high: "64GiB"}
	return numeric(k, field, FormatSize, parseSize)
}

// FormatSize formats a size exactly, in the largest unit that divides it.
func FormatSize(n uint64) string {
	for _, u := range units {
		if n%u.bytes == 0 {
			return strconv.FormatUint(n/u.bytes, 10) + u.name
		}
	}
	return strconv.FormatUint(n, 10)
}

func parseSize(s string) (uint64, error) {
	times := uint64(1)
	for _, u := range units {
		if digits, ok := strings.CutSuffix(s, u.name); ok {
			s, times = digits, u.bytes
			break
		}
	}
	n, err := strconv.ParseUint(s, 10, 64)
	if err != nil || n > math.MaxUint64/times {
		return 0, fmt.Errorf("it is not a size")
	}
	return n * times, nil
}

func tierKey(name, about string, field func(*metapb.PolicyRecord) *string) Key {
	return Key{Name: name, About: about, Takes: "the key of a locality tier such as zone",
		Get: func(p *metapb.PolicyRecord) string {
			if v := *field(nonNilView(p)); v != "" {
				return v
			}
			return unset
		},
		set: func(p *metapb.PolicyRecord, value string) error {
			if value == unset {
				value = ""
			}
			if strings.ContainsAny(value, " =,:") {
				return fmt.Errorf("it is not the key of a tier")
			}
			*field(p) = value
			return nil
		}}
}

func onOffKey(name, about string, off func(*metapb.PolicyRecord) *bool) Key {
	return Key{Name: name, About: about, Takes: "on or off",
		Get: func(p *metapb.PolicyRecord) string {
			if *off(nonNilView(p)) {
				return "off"
			}
			return "on"
		},
		set: func(p *metapb.PolicyRecord, value string) error {
			switch value {
			case "on", unset:
				*off(p) = false
			case "off":
				*off(p) = true
			default:
				return errors.New("invalid value")
			}
			return nil
		}}
}

func constraintsKey(name, about string, field func(*metapb.PolicyRecord) *[]*metapb.Constraint) Key {
	return Key{Name: name, About: about, Takes: "constraints such as +region=eu:2,-zone=a,~ssd", PerKeyspace: true,
		Get: func(p *metapb.PolicyRecord) string {
			if cs := *field(nonNilView(p)); len(cs) > 0 {
				return allocator.FormatConstraints(constraintsFromProto(cs))
			}
			return unset
		},
		set: func(p *metapb.PolicyRecord, value string) error {
			if value == unset {
				value = ""
			}
			cs, err := allocator.ParseConstraints(value)
			*field(p) = constraintsToProto(cs)
			return err
		}}
}
