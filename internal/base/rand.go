package base

// Rand is a small seeded random number generator (splitmix64, Steele, Lea and Flood 2014). The deterministic core uses
// no other source, so a run can be replayed from its seed. It is not safe for concurrent use.
type Rand struct{ state uint64 }

// NewRand returns a generator with the given seed.
func NewRand(seed uint64) *Rand { return &Rand{state: seed} }

// Uint64 returns the next number.
func (r *Rand) Uint64() uint64 {
	r.state += 0x9e3779b97f4a7c15
	z := r.state
	z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9
	z = (z ^ (z >> 27)) * 0x94d049bb133111eb
	return z ^ (z >> 31)
}

// Int63n returns a number in [0, n). n must be positive. The bias is below n/2^63.
func (r *Rand) Int63n(n int64) int64 { return int64(r.Uint64()>>1) % n }
