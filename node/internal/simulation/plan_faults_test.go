package simulation_test

import (
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// faultLasts is how long people let a plan wait before they repair a fault.
const faultLasts = 20 * time.Second

// beginFault lets a command begin during a fault of a member that it neither adds nor removes.
func (s *session) beginFault() {
	others := s.running()
	if r, ok := s.intention.(*replacement); ok {
		others = those(others, func(m *member) bool { return m != r.old && m != r.spare })
	} else if c, ok := s.intention.(*clusterChange); ok {
		others = those(others, func(m *member) bool { return !slices.Contains(slices.Concat(c.leaving, c.spares), m) })
	}
	if len(others) < 2 {
		return
	}
	m := pick(s.world, others)
	s.disturbed = true
	switch s.rand.IntN(4) {
	case 0:
		s.fault("  %v is killed first", m)
		m.Crash()
		s.undoFault = func() { s.world.restart(m) }
	case 1:
		s.fault("  %v is cut off first", m)
		s.links(m, s.cluster.Network.Partition)
		s.undoFault = s.cluster.Network.HealAll
	case 2:
		s.fault("  the device of %v is pulled first", m)
		m.pullDevice()
		s.lackedScratch = true
		s.undoFault = func() {
			m.Device.Heal()
			clustertest.DeviceOf(m.Node).RequestProbe()
		}
	case 3:
		failing := those(others, (*member).hasRequiredSink)
		s.fault("  the sinks of %v fail first", failing)
		setBroken := func(broken bool) {
			for _, m := range failing {
				m.sink.setBroken(broken)
			}
		}
		setBroken(true)
		s.undoFault = func() { setBroken(false) }
	}
	time.Sleep(pick(s.world, []time.Duration{0, 5 * time.Second}))
}

// endFault repairs the fault of beginFault, and reports whether there was one.
func (s *session) endFault() bool {
	if s.undoFault == nil {
		return false
	}
	s.say("  that fault is repaired")
	s.undoFault()
	s.undoFault = nil
	s.awaitRest()
	return true
}
