//go:debug randseednop=0

package simulation_test

import (
	"hash/fnv"
	"io"
	oldrand "math/rand"
	"math/rand/v2"
	"runtime"
	"strings"
	"testing"
	"testing/cryptotest"
)

// seeded_test.go replaces these if dev/seeded has built the test.
var (
	goTest      = "go test" // the command that repeats a run
	seedRuntime = func(seed uint64) (undo func()) { return func() {} }
)

// seedGenerators seeds crypto/rand, and math/rand, from which Raft and memberlist draw.
func seedGenerators(t *testing.T, seed uint64) {
	cryptotest.SetGlobalRandom(t, seed)
	//lint:ignore SA1019 those libraries cannot be given a generator
	oldrand.Seed(int64(seed))
}

// stepSource is the source of a step's choices. Each chain of calling functions has its own sequence. So a retry, a
// repair or one more round of polling does not change what the step chooses afterwards.
type stepSource struct {
	seed      uint64
	sequences map[uint64]*rand.PCG // by the hash of the functions' names
}

func newStepRand(seed uint64) *rand.Rand { return rand.New(stepSource{seed, map[uint64]*rand.PCG{}}) }

func (s stepSource) Uint64() uint64 {
	var callers [64]uintptr
	frames, hash := runtime.CallersFrames(callers[:runtime.Callers(2, callers[:])]), fnv.New64a()
	for {
		frame, more := frames.Next()
		if !more || strings.HasSuffix(frame.Function, "(*world).take") {
			break
		}
		io.WriteString(hash, frame.Function)
	}
	chain := hash.Sum64()
	if s.sequences[chain] == nil {
		s.sequences[chain] = rand.NewPCG(s.seed, chain)
	}
	return s.sequences[chain].Uint64()
}

func TestRetriesDoNotChangeLaterChoices(t *testing.T) {
	choices := map[uint64]bool{}
	for retries := range 3 {
		w := &world{rand: newStepRand(1)}
		for range retries {
			w.oneIn(3)
		}
		choices[w.rand.Uint64()] = true
		choices[w.rand.Uint64()] = true
	}
	if len(choices) != 2 {
		t.Errorf("two choices of a step had %d values", len(choices))
	}
}
