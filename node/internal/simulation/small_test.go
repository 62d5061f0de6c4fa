package simulation_test

import (
	"math/rand/v2"
)

// firstSmallSeed is the first seed that may start with one or two nodes. Lower seeds are tied to known faults.
const firstSmallSeed = 10_000

// withFewerNodes starts a quarter of the scripts with one node, and another quarter with two.
func (s script) withFewerNodes() script {
	if s.seed >= firstSmallSeed {
		s.setup.fewer = max(0, rand.New(rand.NewPCG(s.seed, firstSmallSeed)).IntN(4)-1)
	}
	return s
}
