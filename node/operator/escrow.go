package operator

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Escrow opens the ceremony that deals shares of the DKEK to people, and approves it. Their files are written
// afterwards, at the nodes: see [Operator.WriteEscrowFiles].
func (op *Operator) Escrow(ctx context.Context, q api.EscrowRequest) (api.Ceremony, error) {
	return op.open(ctx, func(fsm.OperatorSet) (intent, error) {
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
				writer, err := op.member(p.Node)
				if err != nil {
					return intent{}, err
				}
				q.People[i].Node = writer.ID
			}
		}
		if !op.inStep() { // the review of a plan has shown it
			d, _ := op.client.DKEKStatus(op.traced(ctx)) // a warning must not make the command fail
			for _, text := range sharesOfFormerOperators(d, q.People) {
				op.warn("%s", text)
			}
		}
		check := func(o *fsm.Open) error { return checkEscrow(o.Escrow, q) }
		repeats := func(o *fsm.Open) (err error) {
			for _, p := range q.People {
				if got, _ := o.Escrow.Person(p.Name); err == nil && p.Node == "" {
					err = op.checkAnsweringNode(ctx, got.Writer)
				}
			}
			return err
		}
		send := sending(op.client.DKEKEscrow, q)
		return intent{kind: fsm.CeremonyEscrow, terms: q.CeremonyTerms, send: send, check: check, repeats: repeats}, nil
	})
}

// sharesOfFormerOperators warns of the people whose operator key was removed, as a node reports it.
func sharesOfFormerOperators(d api.DKEK, people []api.EscrowPerson) (warnings []string) {
	for _, p := range people {
		if slices.Contains(d.FormerOperators, p.Name) {
			warnings = append(warnings, fmt.Sprintf("an operator key of %s was removed: check that %[1]s should get "+
				"a share, and that nobody else has the age key of %s", p.Name, p.Recipient))
		}
	}
	return warnings
}

// checkEscrow checks that exactly the people of a request get shares.
func checkEscrow(e *fsm.Escrow, request api.EscrowRequest) error {
	if len(e.People) != len(request.People) || e.Plan.Threshold != request.Threshold {
		return fmt.Errorf("the node deals to %d people with the threshold %d", len(e.People), e.Plan.Threshold)
	}
	for _, want := range request.People {
		got, ok := e.Person(want.Name)
		switch {
		case !ok:
			return fmt.Errorf("the node leaves %s without a share", want.Name)
		case got.Recipient != want.Recipient:
			return fmt.Errorf("the node encrypts the share of %s to %s", want.Name, got.Recipient)
		case want.Node != "" && got.Writer.String() != want.Node:
			return fmt.Errorf("the node lets another node write the file of %s", want.Name)
		}
	}
	return nil
}

// ExportDKEK opens the ceremony that exports the DKEK as share files, and approves it. Each holder writes its file
// afterwards: see [Operator.WriteShareFile].
func (op *Operator) ExportDKEK(ctx context.Context, q api.ExportDKEKRequest) (api.Ceremony, error) {
	return op.open(ctx, func(fsm.OperatorSet) (intent, error) {
		holders, ids, err := op.members(q.Holders)
		if err != nil {
			return intent{}, err
		}
		q.Holders = ids
		check := func(o *fsm.Open) error { return checkQuorum(o, holders) }
		send := sending(op.client.DKEKExport, q)
		return intent{kind: fsm.CeremonyExport, terms: q.CeremonyTerms, send: send, check: check}, nil
	})
}

// checkQuorum checks that the holders which were named write the files of an export.
func checkQuorum(o *fsm.Open, holders []api.Endpoint) error {
	for _, m := range holders {
		if !slices.ContainsFunc(o.Quorum, func(id dkek.NodeID) bool { return id.String() == m.ID }) {
			return fmt.Errorf("the node leaves %s out", m.Name)
		}
	}
	if holders != nil && len(o.Quorum) != len(holders) {
		return fmt.Errorf("the node wants files of %s, not %d", words.Count(len(o.Quorum), "holder"), len(holders))
	}
	return nil
}
