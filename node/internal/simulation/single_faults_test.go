package simulation_test

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
)

var rounds = flag.Uint64("rounds", 2, "how many seeds TestSingleFaults runs for each fault and size of cluster")

// TestSingleFaults runs each fault that defeats a lone node in clusters of each size, with few other steps.
func TestSingleFaults(t *testing.T) {
	testtier.Slowest(t)
	faults := map[string]action{
		"revert": diskActions()[0], "lost_write": diskActions()[1], "lone_start": servedActions()[0], "clock": clockJumpActions()[0],
	}
	for name, fault := range faults {
		for fewer := range usualNodes {
			for seed := range between(max(1, *firstSeed), max(1, *firstSeed)+*rounds-1) {
				s := script{seed: seed, setup: setup{version: fsm.CommandVersion, onDisk: true, fewer: fewer}}
				r := rand.New(rand.NewPCG(seed, uint64(fewer)))
				for _, a := range []action{actionNamed("create"), {do: (*world).takeImages}, fault, {do: func(w *world) { w.over = true }}} {
					s.steps = append(s.steps, step{a, r.Uint64()})
				}
				t.Run(fmt.Sprintf("%s/nodes=%d/seed=%d", name, s.setup.firstNodes(), seed), func(t *testing.T) {
					o := s.run(t)
					if t.Log(strings.Join(o.transcript(), "\n")); o.failure != nil {
						t.Fail()
					}
				})
			}
		}
	}
}
