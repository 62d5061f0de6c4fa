package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// Procedure is a task with several steps: a [Rekey] or a [Retire]. Its progress is stored in the cluster and in the
// files that it names, so it can be interrupted at any time and resumed by another Operator.
type Procedure interface {
	internal() verbs.Procedure
}

// State is the progress of a [Procedure], as a node reports it.
type State struct {
	Done bool
	// Step is the current or next step, such as [api.RekeyRewrap].
	Step string
	// Ceremonies are the step's ceremonies. Those in the open state need approvals.
	Ceremonies []api.Ceremony
	// Waiting describes the work that the nodes must finish first, if the step has no ceremonies.
	Waiting string
}

// Step advances a procedure without waiting for approvals or for the nodes. Call it repeatedly until [State].Done is
// true. If a ceremony has failed or was denied since the previous call, Step opens a new one. For a [Rekey], set
// Resume in every call after the first.
func (op *Operator) Step(ctx context.Context, p Procedure) (State, error) {
	state, err := op.verbs.Step(ctx, p.internal())
	return State(state), err
}

// Run executes a procedure to completion, waiting for each step. It returns an error if a ceremony fails.
func (op *Operator) Run(ctx context.Context, p Procedure) (state State, err error) {
	last, err := op.verbs.Run(ctx, p.internal())
	return State(last), err
}

// Rekey is the [Procedure] that replaces the DKEK. Its steps are deal (share a new DKEK), rewrap (wrap the keys under
// it), refill (provision the devices with it) and drop (discard the old wrapped keys). It is done when only the
// [Retire] remains. See docs/tasks/rekey.md.
//
// It prompts with [TopicRekey] before it starts, and with [TopicDKEKHost] for hosts that were neither specified nor
// confirmed in the same call.
type Rekey struct {
	// Before is the path of the backup that precedes the rekey. It is required to start a rekey, but not to continue
	// one. If keys are created while the deal step is waiting, a second backup is written to Before + ".2".
	Before string
	// Resume indicates that a previous call used the same Before. If that rekey has since ended, the procedure is
	// done. Without Resume it would be blocked instead, so that an old rekey is not mistaken for a new one.
	Resume bool
	// Hosts are the members that rewrap the keys. A node chooses any that are not specified.
	Hosts api.RekeyHosts
	// WithoutEscrow provisions the devices even if only the former DKEK has an escrow or share files.
	WithoutEscrow bool
	// AcceptOutage erases a card or PKCS #11 token even if no other device serves its keys in the meantime.
	AcceptOutage bool
	// Terms apply to each ceremony.
	Terms api.CeremonyTerms
}

func (p Rekey) internal() verbs.Procedure { return verbs.Rekey(p) }

// Retire is the [Procedure] that completes a rekey with a reshare that erases the shares of the former DKEK. Backups
// from before the rewrap can then no longer be restored, so it first compares the backups Before and After, and
// prompts with [TopicRetire].
type Retire struct {
	// Before is the path of a backup from before the rekey.
	Before string
	// After is the path of a backup from after the rekey. The backup is written if the file does not exist.
	After string
	// WithoutComparison skips the comparison. Set it instead of Before if that backup is lost, or if an older backup
	// was restored.
	WithoutComparison bool
	// Again reshares even if the former DKEK is already retired, for a holder that missed the retirement.
	// [Operator.Step] then never reports Done.
	Again bool
	// Holders and Threshold are as in [api.ReshareRequest].
	Holders   []string
	Threshold int
	Terms     api.CeremonyTerms
}

func (p Retire) internal() verbs.Procedure { return verbs.Retire(p) }
