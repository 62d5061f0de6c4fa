package httpapi

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func openEscrow(ctx context.Context, r *request, q *api.EscrowRequest) (api.Ceremony, error) {
	options, err := r.terms(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	options.Threshold = q.Threshold
	if err := r.refreshView(ctx); err != nil {
		return api.Ceremony{}, err
	}
	var people []fsm.EscrowPerson
	for _, p := range q.People {
		person := fsm.EscrowPerson{Name: p.Name, Recipient: p.Recipient}
		if p.Node != "" {
			if person.Writer, err = r.holderCalled(p.Node); err != nil {
				return api.Ceremony{}, err
			}
		}
		people = append(people, person)
	}
	return r.opened(r.server.ceremonies.OpenEscrow(ctx, people, options))
}

func escrowFile(ctx context.Context, r *request, q *api.EscrowFileRequest) (api.EscrowFile, error) {
	id, err := ceremonyID(q.Ceremony)
	if err != nil {
		return api.EscrowFile{}, err
	}
	file, err := r.server.ceremonies.EscrowFile(ctx, id, q.Person)
	return api.EscrowFile{File: file}, err
}
