package httpapi

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// openEscrow opens an escrow ceremony, which gives each of several people an encrypted file with a share
// of the DKEK. A threshold of these files can recover the DKEK if all nodes are lost.
// Each person's file is produced by one holder (a node that has a share of the DKEK). That node is called the
// file's writer, and the request may specify it.
func openEscrow(ctx context.Context, r *request, q *api.EscrowRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	options.Threshold, options.AllowCollection = q.Threshold, q.AllowCollection
	if err := r.refreshView(ctx); err != nil {
		return api.Ceremony{}, err
	}
	var people []fsm.EscrowPerson
	for _, p := range q.People {
		person := fsm.EscrowPerson{Name: p.Name, Recipient: p.Recipient}
		if p.Node != "" {
			if person.Writer, err = r.findHolder(p.Node); err != nil {
				return api.Ceremony{}, err
			}
		}
		people = append(people, person)
	}
	return r.openedResponse(r.server.ceremonies.OpenEscrow(ctx, people, options))
}

// fetchEscrowFile returns a person's escrow file. This node must be the writer that is assigned to that
// person.
func fetchEscrowFile(ctx context.Context, r *request, q *api.EscrowFileRequest) (api.EscrowFile, error) {
	id, err := parseCeremonyID(q.Ceremony)
	if err != nil {
		return api.EscrowFile{}, err
	}
	file, err := r.server.ceremonies.BuildEscrowFile(ctx, r.asCaller(), id, q.Person)
	return api.EscrowFile{File: file}, err
}

// collectEscrowFile serves the two steps of collection, in which an operator retrieves an escrow file over the
// network instead of the writer's Unix socket. The first request returns the file. The second has the file's
// hash in q.SHA256, records that the file has been saved, and returns an empty response.
//
// The escrow must allow collection, and the caller must have requested or approved it.
func collectEscrowFile(ctx context.Context, r *request, q *api.EscrowCollectRequest) (none api.EscrowFile, _ error) {
	id, err := parseCeremonyID(q.Ceremony)
	if err != nil {
		return none, err
	}
	if err := r.refreshView(ctx); err != nil {
		return none, err
	}
	c, err := r.ceremonyResponse(id)
	if err != nil {
		return none, err
	}
	// c.Open is the encoded ceremony request, which the approvers sign.
	open, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil {
		return none, err
	}

	caller := r.caller.Fingerprint.String()
	hasApproved := slices.ContainsFunc(c.Approvals, func(a api.Approval) bool { return a.Operator == caller })
	switch {
	case !open.AllowsCollection():
		return none, notAllowed("the files of ceremony %s can be written only at the nodes, over their Unix sockets. "+
			"To download files instead, open an escrow with allow_collection, or as part of a plan", c.ID)
	case !hasApproved && (c.AskedBy == nil || c.AskedBy.Fingerprint != caller):
		return none, notAllowed("only operators who have opened or approved escrow %s can download its files", c.ID)
	case q.SHA256 == nil:
		return fetchEscrowFile(ctx, r, &q.EscrowFileRequest)
	}
	_, err = recordShareWritten(ctx, r, &api.WrittenRequest{Ceremony: q.Ceremony, Person: q.Person, SHA256: q.SHA256})
	return none, err
}
