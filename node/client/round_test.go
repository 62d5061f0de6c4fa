package client

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// A change is never sent to two nodes at the same time, even when the first one is quiet.
func TestAChangeStaysWithItsNode(t *testing.T) {
	r := &round{
		call: &call{route: api.Route{Changes: true}}, addresses: []string{"first", "second"}, nextIndex: 1,
		inFlight: map[int]bool{0: false}, slow: make(chan int), outcomes: make(chan outcome),
	}
	go func() {
		r.slow <- 0
		r.outcomes <- outcome{index: 0}
	}()
	if o, ok := r.next(t.Context()); !ok || o.index != 0 || r.nextIndex != 1 {
		t.Errorf("%+v ended (%v), and %d nodes were asked", o, ok, r.nextIndex)
	}
}
