package load

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// LoadHalfLife is the half-life of a range's measured request rate. A burst of one second at three times the usual
	// rate raises the measurement by a quarter.
	LoadHalfLife = 5 * time.Second
	// minKnownWeight is the weight of the last second in a rate. A shorter measurement is not extrapolated.
	minKnownWeight = 0.125
	// LoadSettle is the minimum time after a split or leader change before a range may count as hot. LoadWindow is how
	// long it must then be hot without interruption. So short peaks cause no split, and the parts do not split again
	// before they have proved hot themselves.
	LoadSettle = 5 * time.Second
	LoadWindow = 5 * time.Second
	// SamplesPerSecond limits the rate at which a hot range samples requests. Sampling then costs some microseconds per
	// second.
	SamplesPerSecond = 100
	// MinSamples is the minimum number of samples for a split decision. A candidate key must have been compared with
	// half as many. The share of the load on each side of the key is then known to within 0.07 (one standard deviation
	// of 50 samples).
	MinSamples = 100
	// maxCandidates is the number of candidate split keys. The best of 32 random ones is within 3 % of the middle.
	maxCandidates = 32
	// LoadKeyBytes is the length to which a sampled key is truncated. A prefix suffices, because a split key need not
	// exist. All candidates of a range then take at most 16 KiB.
	LoadKeyBytes = 512
	// MaxBusierShare is the maximum share of the load that the busier part may keep. A split that moves less than a
	// quarter is not worthwhile.
	MaxBusierShare = 0.75
	// acrossWeight is the weight of a read that covers both parts, which would need two ranges after the split.
	acrossWeight = 2
)
