package fsm

// Fork returns a new machine with the current state of m. Commands that are applied to either machine do not affect
// the other. The two share the rows that they have in common, so the cost does not depend on the size of the state.
func (m *Machine) Fork() *Machine {
	fork := &Machine{}
	fork.view.Store(m.State())
	return fork
}
