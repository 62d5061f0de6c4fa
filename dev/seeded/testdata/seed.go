package runtime

import _ "unsafe" // for go:linkname

var seeded struct{ seed, drawn uint64 }

// Seed fixes the runtime's choices in synctest bubbles, until it is called with 0.
// GOMAXPROCS must be 1, and the garbage collector off.
func Seed(seed uint64) { seeded.seed, seeded.drawn = seed, 0 }

// seededHash mixes n with the seed, by the function of SplitMix64.
func seededHash(n uint64) uint64 {
	x := seeded.seed
	for _, add := range [...]uint64{1, n} {
		x += add * 0x9e3779b97f4a7c15
		x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
		x = (x ^ x>>27) * 0x94d049bb133111eb
		x ^= x >> 31
	}
	return x
}

// seededNext returns the next number of the seed's sequence.
func seededNext() uint64 {
	if seeded.seed == 0 {
		return rand()
	}
	seeded.drawn++
	return seededHash(seeded.drawn)
}

// seededRand is seededNext in a bubble. Other goroutines run at any time, and must not advance the sequence.
//
//go:linkname seededRand
func seededRand() uint64 {
	if getg().bubble == nil {
		return rand()
	}
	return seededNext()
}

// seededByTime depends only on the seed and the bubble's time. Maps use it: libraries fill their caches in the first
// run of a process, which must not advance the sequence either.
//
//go:linkname seededByTime
func seededByTime() uint64 {
	if bubble := getg().bubble; bubble != nil && seeded.seed != 0 {
		return seededHash(uint64(bubble.now))
	}
	return rand()
}
