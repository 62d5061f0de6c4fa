package simulation_test

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// firstSmallSeed is the first seed that may start with one or two nodes. Lower seeds are tied to known faults.
const firstSmallSeed = 10_000

func TestSmallClusters(t *testing.T) {
	testtier.Slowest(t)
	simulate(t, slices.Values([]uint64{10294, 10296, 20093, 20174, 21043, 23235}))
}

// withFewerNodes starts a quarter of the scripts with one node, and another quarter with two.
func (s script) withFewerNodes() script {
	if s.seed >= firstSmallSeed {
		s.setup.fewer = max(0, rand.New(rand.NewPCG(s.seed, firstSmallSeed)).IntN(4)-1)
	}
	return s
}
