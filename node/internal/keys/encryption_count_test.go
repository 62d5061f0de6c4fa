package keys

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// The bounds are wide enough that chance exceeds them in fewer than one of 10^8 runs.
func TestSampledEncryptionsEstimateTheCount(t *testing.T) {
	const encryptions = 64 * encryptionsPerSample
	var counter encryptionCounter
	ref := fsm.VersionRef{N: 1}
	for range encryptions {
		counter.sample(ref)
	}
	if got := counter.counts()[ref]; got < encryptions/3 || got > 2*encryptions {
		t.Errorf("%d encryptions are counted as %d", encryptions, got)
	}
}

// BenchmarkCountEncryption measures all the work that counting adds to one encryption.
func BenchmarkCountEncryption(b *testing.B) {
	var counter encryptionCounter
	view, key, version := fsm.New().State(), &fsm.Key{Newest: 1}, &fsm.Version{N: 1}
	for b.Loop() {
		if err := counter.checkLimit(view, key, version); err != nil {
			b.Fatal(err)
		}
		counter.sample(version.Ref())
	}
}
