package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// Procedure is work of several steps: a [Rekey] or a [Retire]. Its progress is in the cluster and in the files that it
// names. So it can be interrupted at any time, and resumed by another Operator.
type Procedure interface {
	start(*Operator) execution
}

// execution is one call of Step or Run.
type execution interface {
	// step does what is due.
	step(context.Context) (State, error)
	// wait waits for what step has begun, and updates the state.
	wait(context.Context, *State) error
}

// State says how far a [Procedure] is, as a node reports it.
type State struct {
	Done bool
	// Step is the step that is under way or next, such as [api.RekeyRewrap].
	Step string
	// Ceremonies are those of this step. The open ones need approvals.
	Ceremonies []api.Ceremony
	// Waiting says which work of the nodes must end first, if the step has no ceremonies.
	Waiting string
}

// Step does what is due in a procedure, and waits neither for approvals nor for the nodes. Call it again later, until
// the state is done. If a ceremony has failed or was denied meanwhile, Step opens another one.
// A [Rekey] needs Resume from the second call on.
func (op *Operator) Step(ctx context.Context, p Procedure) (State, error) {
	return p.start(op).step(ctx)
}

// Run does the steps of a procedure and waits for each, until it is done. A ceremony that fails ends it with an error.
func (op *Operator) Run(ctx context.Context, p Procedure) (state State, err error) {
	for e := p.start(op); err == nil && !state.Done; {
		if state, err = e.step(ctx); err == nil && !state.Done {
			err = e.wait(ctx, &state)
		}
	}
	return state, err
}

// Blocked is the error of a procedure that a guard has stopped. [Hint] returns the remedy.
type Blocked struct {
	Guard Guard
	Err   error
}

func (b *Blocked) Error() string { return b.Err.Error() }
func (b *Blocked) Unwrap() error { return b.Err }

// Guard names a check that can stop a procedure. Later releases may add guards.
type Guard string

const (
	GuardObstacle   Guard = "obstacle"   // the nodes report something that prevents the next steps
	GuardOrder      Guard = "order"      // an earlier step, ceremony or rekey must end first
	GuardBackup     Guard = "backup"     // a file is not the backup that the step needs
	GuardEscrow     Guard = "escrow"     // people have files of the former DKEK only
	GuardDevices    Guard = "devices"    // a device cannot be refilled, lacks its keys, or is the last one for a key
	GuardComparison Guard = "comparison" // the new backup lacks a key version of the old one
)

func blocked(guard Guard, remedy string, err error) error {
	return &Blocked{Guard: guard, Err: hints.With(remedy, err)}
}
