package verbs

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// CreateDKEK opens and approves the ceremony that generates the DKEK, shares it among all members and provisions their
// devices.
func (v *Verbs) CreateDKEK(ctx context.Context, q api.CreateDKEKRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		check := func(o *fsm.CeremonyRequest) error {
			return verify.DealingPlan(o, v.Trust.Members(), verify.SharingSpec{MinThreshold: q.Threshold})
		}
		checkReuse := v.exactThresholdCheck(ctx, q.Threshold)
		send := bindRequest(v.Client.DKEKCreate, q)
		return intent{
			kind: fsm.CeremonyCreate, terms: q.CeremonyTerms, send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
}

// ImportDKEK opens and approves the ceremony that imports a DKEK from share files.
func (v *Verbs) ImportDKEK(ctx context.Context, q api.ImportDKEKRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		var kcv dkek.KCV // the expected key check value, or zero if it is unknown
		var err error
		if q.KCV != "" {
			if kcv, err = dkek.ParseKCV(q.KCV); err != nil {
				return intent{}, session.Invalidf("KCV: %w", err)
			}
		}
		if q.At, err = v.resolveParts(q.At); err != nil {
			return intent{}, err
		}
		check := func(o *fsm.CeremonyRequest) error {
			want := verify.SharingSpec{MinThreshold: q.Threshold, ShareFiles: q.At}
			if err := verify.DealingPlan(o, v.Trust.Members(), want); err != nil {
				return err
			}
			if o.Plan.KCV != kcv {
				return fmt.Errorf("the node wants the check value %v", o.Plan.KCV)
			}
			return nil
		}
		checkReuse := v.exactThresholdCheck(ctx, q.Threshold)
		send := bindRequest(v.Client.DKEKImport, q)
		return intent{
			kind: fsm.CeremonyCreate, terms: q.CeremonyTerms, send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
}

// Reshare opens and approves the ceremony that replaces all shares with new shares of the same DKEK.
func (v *Verbs) Reshare(ctx context.Context, q api.ReshareRequest) (api.Ceremony, error) {
	if q.Retire != "" {
		return api.Ceremony{}, session.Invalidf(
			"only the procedure Retire retires a DKEK, after it has compared the backups")
	}
	return v.reshare(ctx, q)
}

// reshare is like Reshare, but allows q.Retire.
func (v *Verbs) reshare(ctx context.Context, q api.ReshareRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		holders, ids, err := v.FindMembers(q.Holders)
		if err != nil {
			return intent{}, err
		}
		files, err := v.resolveParts(q.At)
		if err != nil {
			return intent{}, err
		}
		q.Holders, q.At = ids, files
		want := verify.SharingSpec{Holders: holders, MinThreshold: q.Threshold, ShareFiles: files}
		want.Change.RetiredKCV = q.Retire
		check := func(o *fsm.CeremonyRequest) error { return verify.DealingPlan(o, v.Trust.Members(), want) }
		checkReuse := v.exactThresholdCheck(ctx, q.Threshold)
		send := bindRequest(v.Client.DKEKReshare, q)
		return intent{
			kind: fsm.CeremonyReshare, terms: q.CeremonyTerms, send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
}

// exactThresholdCheck returns an intent.checkReuse function that requires exactly the given threshold. A threshold of
// 0 means the lowest that the policy allows.
func (v *Verbs) exactThresholdCheck(ctx context.Context, threshold int) func(*fsm.CeremonyRequest) error {
	return func(o *fsm.CeremonyRequest) error {
		policy, err := v.Client.PolicyShow(v.WithTrace(ctx))
		least := fsm.Policy{Threshold: policy.Threshold}.LeastThreshold(len(o.Plan.Holders))
		return cmp.Or(err, verify.Equal("threshold", o.Plan.Threshold, cmp.Or(threshold, least)))
	}
}

// resolveParts returns a copy of parts that names members by their IDs.
func (v *Verbs) resolveParts(parts []api.ImportPart) ([]api.ImportPart, error) {
	var names []string
	for _, part := range parts {
		names = append(names, part.Node)
	}
	_, ids, err := v.FindMembers(names)
	parts = slices.Clone(parts)
	for i, id := range ids {
		parts[i].Node = id
	}
	return parts, err
}

// Escrow opens and approves the ceremony that splits the DKEK into shares for people, encrypted to their public keys.
func (v *Verbs) Escrow(ctx context.Context, q api.EscrowRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		if n := len(q.People); q.Threshold < 2 || q.Threshold > n {
			return intent{}, session.Invalidf("threshold %d of %d people: it must be from 2 to their number",
				q.Threshold, n)
		}
		q.People = slices.Clone(q.People)
		for i, p := range q.People {
			// Validate locally: a secret key that was supplied as the recipient by mistake must not reach a node.
			if err := escrow.CheckRecipient(dkek.Person{Name: p.Name, Recipient: p.Recipient}); err != nil {
				return intent{}, session.Invalidf("person %d: %w", i+1, err)
			}
			if p.Node != "" {
				writer, err := v.FindMember(p.Node)
				if err != nil {
					return intent{}, err
				}
				q.People[i].Node = writer.ID
			}
		}
		v.Approver.WarnIfUnseen(func() []string {
			d, _ := v.Client.DKEKStatus(v.WithTrace(ctx)) // a warning must not make the command fail
			return review.RemovedOperatorWarnings(d, q.People)
		})
		check := func(o *fsm.CeremonyRequest) error { return verify.Escrow(o.Escrow, q) }
		checkReuse := func(o *fsm.CeremonyRequest) (err error) {
			for _, p := range q.People {
				if got, _ := o.Escrow.Person(p.Name); err == nil && p.Node == "" {
					err = v.checkRespondingNode(ctx, got.Writer)
				}
			}
			return err
		}
		send := bindRequest(v.Client.DKEKEscrow, q)
		return intent{
			kind: fsm.CeremonyEscrow, terms: q.CeremonyTerms, allowCollection: q.AllowCollection,
			send: send, check: check, checkReuse: checkReuse,
		}, nil
	})
}

// ExportDKEK opens and approves the ceremony that exports the DKEK as share files.
func (v *Verbs) ExportDKEK(ctx context.Context, q api.ExportDKEKRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		holders, ids, err := v.FindMembers(q.Holders)
		if err != nil {
			return intent{}, err
		}
		q.Holders = ids
		check := func(o *fsm.CeremonyRequest) error { return verify.ExportHolders(o, holders) }
		send := bindRequest(v.Client.DKEKExport, q)
		return intent{kind: fsm.CeremonyExport, terms: q.CeremonyTerms, send: send, check: check}, nil
	})
}
