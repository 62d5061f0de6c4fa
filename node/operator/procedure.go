package operator

import (
	"context"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// Procedure is work of several steps: a [Rekey] or a [Retire]. Its progress is in the cluster and in the files that it
// names. So it can be interrupted at any time, and resumed by another Operator.
type Procedure interface {
	internal() verbs.Procedure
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
	state, err := op.verbs.Step(ctx, p.internal())
	return State(state), err
}

// Run does the steps of a procedure and waits for each, until it is done. A ceremony that fails ends it with an error.
func (op *Operator) Run(ctx context.Context, p Procedure) (state State, err error) {
	last, err := op.verbs.Run(ctx, p.internal())
	return State(last), err
}

// Rekey is the [Procedure] that replaces the DKEK: deal, rewrap, refill and drop. It is done when only the [Retire] is
// left. It asks [TopicRekey] before it begins, and [TopicDKEKHost] for hosts that were neither named nor agreed to in
// the same call. See docs/tasks/rekey.md.
type Rekey struct {
	// Before is the file for the backup from before the rekey. Without it no rekey is begun, but one that is under way
	// goes on. If keys are made while the deal waits, a second backup is written to Before + ".2".
	Before string
	// Resume says that an earlier call had the same Before. If that rekey has ended since, the procedure is done.
	// Otherwise it would be blocked, so that an old rekey is not taken for a new one.
	Resume bool
	// Hosts rewrap the keys. A node chooses those that are not named.
	Hosts api.RekeyHosts
	// WithoutEscrow refills the devices even if only the former DKEK has an escrow or share files.
	WithoutEscrow bool
	// AcceptOutage erases a card or token even if no other device serves its keys meanwhile.
	AcceptOutage bool
	// Terms are those of each ceremony.
	Terms api.CeremonyTerms
}

func (p Rekey) internal() verbs.Procedure { return verbs.Rekey(p) }

// CheckRekey returns what would block a rekey with these options. It changes nothing but scratch devices.
func (op *Operator) CheckRekey(ctx context.Context, p Rekey) (api.RekeyCheck, error) {
	return op.verbs.CheckRekey(ctx, verbs.Rekey(p))
}

// Retire is the [Procedure] that ends a rekey: a reshare that erases the shares of the former DKEK. Afterwards no
// backup from before the rewrap can be restored. So it first compares two backups, and asks [TopicRetire].
type Retire struct {
	// Before is a backup from before the rekey.
	Before string
	// After is a backup from after the rekey. It is written if the file does not exist.
	After string
	// WithoutComparison replaces Before, if that is lost or an older backup was restored.
	WithoutComparison bool
	// Again reshares even if the former DKEK is already retired, for a holder that has missed that.
	// [Operator.Step] is then never done.
	Again bool
	// Holders and Threshold are those of [api.ReshareRequest].
	Holders   []string
	Threshold int
	Terms     api.CeremonyTerms
}

func (p Retire) internal() verbs.Procedure { return verbs.Retire(p) }
