package operator

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// CreateDKEK opens the ceremony that generates the DKEK, shares it among all members and provisions their devices,
// and approves it.
func (v *verbs) CreateDKEK(ctx context.Context, q api.CreateDKEKRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		check := func(o *fsm.Open) error { return checkSharing(o, v.trust.Members(), sharing{threshold: q.Threshold}) }
		repeats := v.sameThreshold(ctx, q.Threshold)
		send := sending(v.client.DKEKCreate, q)
		return intent{kind: fsm.CeremonyCreate, terms: q.CeremonyTerms, send: send, check: check, repeats: repeats}, nil
	})
}

// ImportDKEK opens the ceremony that imports a DKEK from share files, and approves it.
func (v *verbs) ImportDKEK(ctx context.Context, q api.ImportDKEKRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		var kcv dkek.KCV // zero: unknown
		var err error
		if q.KCV != "" {
			if kcv, err = dkek.ParseKCV(q.KCV); err != nil {
				return intent{}, invalid("KCV: %w", err)
			}
		}
		if q.At, err = v.resolveParts(q.At); err != nil {
			return intent{}, err
		}
		check := func(o *fsm.Open) error {
			if err := checkSharing(o, v.trust.Members(), sharing{threshold: q.Threshold, files: q.At}); err != nil {
				return err
			}
			if o.Plan.KCV != kcv {
				return fmt.Errorf("the node wants the check value %v", o.Plan.KCV)
			}
			return nil
		}
		repeats := v.sameThreshold(ctx, q.Threshold)
		send := sending(v.client.DKEKImport, q)
		return intent{kind: fsm.CeremonyCreate, terms: q.CeremonyTerms, send: send, check: check, repeats: repeats}, nil
	})
}

// Reshare opens the ceremony that deals new shares of the same DKEK, and approves it.
func (v *verbs) Reshare(ctx context.Context, q api.ReshareRequest) (api.Ceremony, error) {
	if q.Retire != "" {
		return api.Ceremony{}, invalid("only the procedure Retire retires a DKEK, after it has compared the backups")
	}
	return v.reshare(ctx, q)
}

func (v *verbs) reshare(ctx context.Context, q api.ReshareRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		holders, ids, err := v.members(q.Holders)
		if err != nil {
			return intent{}, err
		}
		files, err := v.resolveParts(q.At)
		if err != nil {
			return intent{}, err
		}
		q.Holders, q.At = ids, files
		want := sharing{holders: holders, threshold: q.Threshold, files: files, change: dkekChange{retires: q.Retire}}
		check := func(o *fsm.Open) error { return checkSharing(o, v.trust.Members(), want) }
		repeats := v.sameThreshold(ctx, q.Threshold)
		send := sending(v.client.DKEKReshare, q)
		return intent{
			kind: fsm.CeremonyReshare, terms: q.CeremonyTerms, send: send, check: check, repeats: repeats,
		}, nil
	})
}

// sameThreshold returns a check for exactly this threshold. 0 is the least that the policy allows.
func (v *verbs) sameThreshold(ctx context.Context, threshold int) func(*fsm.Open) error {
	return func(o *fsm.Open) error {
		policy, err := v.client.PolicyShow(v.traced(ctx))
		least := fsm.Policy{Threshold: policy.Threshold}.LeastThreshold(len(o.Plan.Holders))
		return cmp.Or(err, checkEqual("threshold", o.Plan.Threshold, cmp.Or(threshold, least)))
	}
}

// resolveParts returns a copy of parts that names members by their IDs.
func (v *verbs) resolveParts(parts []api.ImportPart) ([]api.ImportPart, error) {
	var names []string
	for _, part := range parts {
		names = append(names, part.Node)
	}
	_, ids, err := v.members(names)
	parts = slices.Clone(parts)
	for i, id := range ids {
		parts[i].Node = id
	}
	return parts, err
}
