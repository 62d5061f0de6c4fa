package operator

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Escrow opens the ceremony that deals shares of the DKEK to people, and approves it.
func (v *verbs) Escrow(ctx context.Context, q api.EscrowRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		if n := len(q.People); q.Threshold < 2 || q.Threshold > n {
			return intent{}, invalid("threshold %d of %d people: it must be from 2 to their number", q.Threshold, n)
		}
		q.People = slices.Clone(q.People)
		for i, p := range q.People {
			// A secret key may stand where the recipient should, and must not reach a node.
			if err := escrow.CheckRecipient(dkek.Person{Name: p.Name, Recipient: p.Recipient}); err != nil {
				return intent{}, invalid("person %d: %w", i+1, err)
			}
			if p.Node != "" {
				writer, err := v.member(p.Node)
				if err != nil {
					return intent{}, err
				}
				q.People[i].Node = writer.ID
			}
		}
		v.approver.forewarn(func() []string {
			d, _ := v.client.DKEKStatus(v.traced(ctx)) // a warning must not make the command fail
			return sharesOfFormerOperators(d, q.People)
		})
		check := func(o *fsm.Open) error { return checkEscrow(o.Escrow, q) }
		repeats := func(o *fsm.Open) (err error) {
			for _, p := range q.People {
				if got, _ := o.Escrow.Person(p.Name); err == nil && p.Node == "" {
					err = v.checkAnsweringNode(ctx, got.Writer)
				}
			}
			return err
		}
		send := sending(v.client.DKEKEscrow, q)
		return intent{kind: fsm.CeremonyEscrow, terms: q.CeremonyTerms, send: send, check: check, repeats: repeats}, nil
	})
}

// ExportDKEK opens the ceremony that exports the DKEK as share files, and approves it.
func (v *verbs) ExportDKEK(ctx context.Context, q api.ExportDKEKRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		holders, ids, err := v.members(q.Holders)
		if err != nil {
			return intent{}, err
		}
		q.Holders = ids
		check := func(o *fsm.Open) error { return checkQuorum(o, holders) }
		send := sending(v.client.DKEKExport, q)
		return intent{kind: fsm.CeremonyExport, terms: q.CeremonyTerms, send: send, check: check}, nil
	})
}
