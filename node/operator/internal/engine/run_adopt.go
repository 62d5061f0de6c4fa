package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// adoptRunner is the [runner] for an adoption, which imports the existing keys on a member's card into the cluster.
type adoptRunner struct{ *plan.Adopt }

func (s *adoptRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	for _, o := range slices.Backward(s.AdoptedObjects()) { // backwards, to find a missing object with fewer requests
		if adopted, err := v.isAdopted(ctx, o); !adopted {
			return false, err
		}
	}
	return true, nil
}

// isAdopted reports whether the cluster has a card object's key and certificate. It returns an error if a different key
// has the name. A symmetric key has no public key to compare, so any imported key of the same type matches.
func (e *Engine) isAdopted(ctx context.Context, o plan.CardObject) (bool, error) {
	key, err := e.Client.KeyShow(ctx, api.KeyQuery{Key: o.Name})
	if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return false, nil
	} else if err != nil {
		return false, err
	}
	first := wire.FindFirst(key.Versions, func(v api.KeyVersion) bool { return v.Number == 1 })
	publicKeyMatches := hsm.KeyType(o.Type).Symmetric() || fsm.FingerprintOf(first.Public).String() == o.Fingerprint
	if !publicKeyMatches || key.Type != o.Type || first.Imported == "" {
		return false, hints.Wrap(adoptionHint,
			fmt.Errorf("the cluster already has a key %s, which is not the key in slot %d of the card", o.Name, o.Slot))
	}
	// If the object has a certificate, that must be stored too, unless the key version has since been destroyed.
	return !o.Certificate || first.Certificate != nil || first.Gone(), nil
}

const adoptionHint = "the card still has all its keys: see docs/tasks/existing-card.md#if-it-fails"

// do adopts the objects that are still missing. It continues after a rejected key, so that one key does not block the
// others, and returns all rejections together.
func (s *adoptRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, rejectionErr error) {
	for _, o := range s.AdoptedObjects() {
		adopted, err := r.isAdopted(ctx, o)
		if err == nil && !adopted {
			r.reportProgress(fmt.Sprintf("%s: %s", step, o.Name))
			if err := r.CheckPlanStillValid(ctx); err != nil {
				return none, err
			}
			_, err = r.verbsFor(step).AdoptObject(ctx, s.Node, o.Slot, o.Name)
		}
		if retry.IsTransient(err) {
			return none, err
		} else if err != nil {
			rejectionErr = hints.Wrap(adoptionHint, errors.Join(rejectionErr, fmt.Errorf("%s: %w", o.Name, err)))
		}
	}
	return none, rejectionErr
}
