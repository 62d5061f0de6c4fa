package verbs

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// Procedure is work of several steps: a [Rekey] or a [Retire].
type Procedure interface {
	start(*Verbs) execution
}

// execution is one call of Step or Run.
type execution interface {
	// step does what is due.
	step(context.Context) (State, error)
	// wait waits for what step has begun, and updates the state.
	wait(context.Context, *State) error
}

// State says how far a [Procedure] is, as a node reports it. Package operator explains the fields.
type State struct {
	Done       bool
	Step       string
	Ceremonies []api.Ceremony
	Waiting    string
}

// Step does what is due in a procedure, and waits neither for approvals nor for the nodes.
func (v *Verbs) Step(ctx context.Context, p Procedure) (State, error) {
	return p.start(v).step(ctx)
}

// Run does the steps of a procedure and waits for each, until it is done.
func (v *Verbs) Run(ctx context.Context, p Procedure) (state State, err error) {
	for e := p.start(v); err == nil && !state.Done; {
		if state, err = e.step(ctx); err == nil && !state.Done {
			err = e.wait(ctx, &state)
		}
	}
	return state, err
}
