package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
)

// procedure is work of several steps: a [rekeyProcedure] or a [retireProcedure].
type procedure interface {
	start(*verbs) execution
}

// execution is one call of Step or Run.
type execution interface {
	// step does what is due.
	step(context.Context) (procedureState, error)
	// wait waits for what step has begun, and updates the state.
	wait(context.Context, *procedureState) error
}

// procedureState says how far a [procedure] is, as a node reports it. Package operator explains the fields.
type procedureState struct {
	Done       bool
	Step       string
	Ceremonies []api.Ceremony
	Waiting    string
}

// Step does what is due in a procedure, and waits neither for approvals nor for the nodes.
func (v *verbs) Step(ctx context.Context, p procedure) (procedureState, error) {
	return p.start(v).step(ctx)
}

// Run does the steps of a procedure and waits for each, until it is done.
func (v *verbs) Run(ctx context.Context, p procedure) (state procedureState, err error) {
	for e := p.start(v); err == nil && !state.Done; {
		if state, err = e.step(ctx); err == nil && !state.Done {
			err = e.wait(ctx, &state)
		}
	}
	return state, err
}
