package members

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
)

// LastCopyError refuses the removal of a member that may have the last copy of a quarantined key.
// It wraps an [*fsm.Error].
type LastCopyError struct{ error }

func (e LastCopyError) Unwrap() error { return e.error }

type lastCopyContextKey struct{}

// WithLastCopyAccepted returns a context in which [Members.Propose] returns no [LastCopyError]. The caller must have
// checked that an operator requests this.
//
// Unlike [fsm.MemberRemove.AcceptLoss], it waives no check of the shares, and needs no approvals under dual control.
// The removal erases nothing, and a stolen node must not be able to delay its removal by inventing a quarantined key.
func WithLastCopyAccepted(ctx context.Context) context.Context {
	return context.WithValue(ctx, lastCopyContextKey{}, true)
}

// checkLastCopies returns a [LastCopyError] if a removal may take the last copy of a key and does not accept that.
func checkLastCopies(ctx context.Context, facts safety.Facts, gone *fsm.Member, remove *fsm.MemberRemove) error {
	copies := facts.LastCopies(gone.ID)
	if copies == "" || remove.AcceptLoss || ctx.Value(lastCopyContextKey{}) != nil {
		return nil
	}
	return LastCopyError{&fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"%s may have %s: %s. To remove it without them: nodectl cluster remove %[1]s --accept-loss. "+
			"If it is stolen: nodectl node replace %[1]s --stolen",
		gone.Name, copies, safety.AdoptRemedy)}}
}
