package verbs

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
)

// Escrow opens the ceremony that deals shares of the DKEK to people, and approves it.
func (v *Verbs) Escrow(ctx context.Context, q api.EscrowRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		if n := len(q.People); q.Threshold < 2 || q.Threshold > n {
			return intent{}, session.Invalid("threshold %d of %d people: it must be from 2 to their number", q.Threshold, n)
		}
		q.People = slices.Clone(q.People)
		for i, p := range q.People {
			// A secret key may stand where the recipient should, and must not reach a node.
			if err := escrow.CheckRecipient(dkek.Person{Name: p.Name, Recipient: p.Recipient}); err != nil {
				return intent{}, session.Invalid("person %d: %w", i+1, err)
			}
			if p.Node != "" {
				writer, err := v.Member(p.Node)
				if err != nil {
					return intent{}, err
				}
				q.People[i].Node = writer.ID
			}
		}
		v.Approver.Forewarn(func() []string {
			d, _ := v.Client.DKEKStatus(v.Traced(ctx)) // a warning must not make the command fail
			return review.SharesOfFormerOperators(d, q.People)
		})
		check := func(o *fsm.Open) error { return verify.Escrow(o.Escrow, q) }
		repeats := func(o *fsm.Open) (err error) {
			for _, p := range q.People {
				if got, _ := o.Escrow.Person(p.Name); err == nil && p.Node == "" {
					err = v.checkAnsweringNode(ctx, got.Writer)
				}
			}
			return err
		}
		send := sending(v.Client.DKEKEscrow, q)
		return intent{
			kind: fsm.CeremonyEscrow, terms: q.CeremonyTerms, allowCollection: q.AllowCollection,
			send: send, check: check, repeats: repeats,
		}, nil
	})
}

// ExportDKEK opens the ceremony that exports the DKEK as share files, and approves it.
func (v *Verbs) ExportDKEK(ctx context.Context, q api.ExportDKEKRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		holders, ids, err := v.Members(q.Holders)
		if err != nil {
			return intent{}, err
		}
		q.Holders = ids
		check := func(o *fsm.Open) error { return verify.Quorum(o, holders) }
		send := sending(v.Client.DKEKExport, q)
		return intent{kind: fsm.CeremonyExport, terms: q.CeremonyTerms, send: send, check: check}, nil
	})
}
