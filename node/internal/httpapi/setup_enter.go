package httpapi

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func notAllowed(format string, args ...any) error {
	return &fsm.Error{Code: fsm.NotAllowed, Message: fmt.Sprintf(format, args...)}
}

// enterByPlan makes a prepared node create or join a cluster, as an approved plan specifies. A node is prepared once
// its local administrator has named the operators whom it should trust; see [preparation].
//
// q.TransferLead is for a node that is embedded in a host program and shares that program's Raft log. If it is set,
// the node enters no cluster yet. It only transfers the log's leadership to the node that will create the cluster.
func enterByPlan(ctx context.Context, r *request, q *api.SetupEnterRequest) (api.Ack, error) {
	p := r.server.preparation()
	if p == nil {
		return api.Ack{}, notAllowed("this node is already in a cluster")
	}
	doc, err := p.verifyPlan(r, q)
	if err != nil {
		return api.Ack{}, err
	}
	if q.TransferLead {
		return api.Ack{}, r.server.transferLeadership(ctx, doc)
	}
	// A plan for a new cluster names the one node that creates it. Every other node joins with a token.
	if first, ok := doc.InitTerms(); ok && first.Node == r.node.ID().String() {
		return api.Ack{}, p.initCluster(ctx, r, first)
	}
	if err := p.checkToken(doc, q.Token); err != nil {
		return api.Ack{}, err
	}
	_, err = joinCluster(ctx, r, &api.JoinRequest{Token: q.Token})
	return api.Ack{}, err
}

// initCluster creates the cluster with the terms of a plan's first step.
func (p *preparation) initCluster(ctx context.Context, r *request, terms plandoc.Init) (err error) {
	if len(terms.RebuiltFrom) > 0 { // ignoring the field would make the keys usable before their rules are back
		return cause.PlanRebuilds.Wrap(notAllowed("this node cannot begin a rebuild"))
	}
	var first fsm.Init
	if terms.Policy != nil {
		if first.Policy, err = policyFromWire(*terms.Policy); err != nil {
			return err
		}
	}
	first.Policy.RequireAudit = terms.RequireAudit
	q := api.InitRequest{
		Name: terms.Name, Operators: p.Operators, Approvals: p.Approvals, DualControl: terms.DualControl,
	}
	_, err = r.createCluster(ctx, &q, first)
	return err
}

// verifyPlan parses and returns the plan in q. Enough of the preparation's operators must have signed the plan, and
// the caller must be its author. The plan must add this node, be unexpired, and match the preparation's cluster ID
// if there is one.
func (p *preparation) verifyPlan(r *request, q *api.SetupEnterRequest) (*plandoc.Document, error) {
	planID, signers := []byte(api.PlanID(q.Plan)), 0
	// Ignore surplus signatures, to bound the cost of verification.
	signatures := q.Signatures[:min(len(q.Signatures), len(p.Operators))]
	for _, o := range p.operatorSet.Operators {
		isByOperator := func(signature []byte) bool {
			return fsm.VerifyMessage(o.Public, plandoc.DomainApproval, planID, signature) == nil
		}
		if slices.ContainsFunc(signatures, isByOperator) {
			signers++
		}
	}
	if signers < p.Approvals {
		return nil, cause.SetupUnapproved.Wrap(
			notAllowed("the plan has %d of the %d approvals that this node needs", signers, p.Approvals))
	}
	addsThisNode := func(m plandoc.Member) bool {
		return m.Joins && m.ID == r.node.ID().String() && m.Fingerprint == r.node.Fingerprint().String()
	}
	switch doc, err := plandoc.Parse(q.Plan); {
	case err != nil:
		return nil, local.Malformed("%v", err)
	case !slices.ContainsFunc(doc.Members, addsThisNode):
		return nil, cause.NodeNotInPlan.Wrap(notAllowed("the plan does not add a node with this node's key"))
	case doc.Author != r.caller.Fingerprint.String():
		return nil, notAllowed("only the author of the plan can carry it out: ask that operator to run the command")
	case p.Cluster != "" && doc.Cluster != p.Cluster:
		return nil, cause.SetupOtherCluster.Wrap(
			notAllowed("this node was prepared for cluster %s, but the plan is for another cluster", p.Cluster))
	case !r.node.Now().Before(doc.Deadline):
		return nil, notAllowed("the plan has expired by this node's clock: " +
			"correct the clock if it is wrong, or create a new plan")
	default:
		return doc, nil
	}
}

// checkToken verifies the join token in text. The token must name the same operators as the preparation. Its
// sponsor, the member through which the node will join, must be in the plan's cluster and not be marked as stolen.
// A plan for a new cluster has no cluster ID yet, so the token's cluster ID is checked only if the plan has one.
func (p *preparation) checkToken(doc *plandoc.Document, text string) error {
	token, err := api.ParseJoinToken(text)
	if err != nil {
		return local.Malformed("%v", err)
	}
	clear(token.Secret[:]) // not needed for these checks

	// token.Operators is the digest of an operator set. The digest also covers the cluster ID and the set's sequence
	// number (token.Govern), so take those two from the token.
	set := p.operatorSet
	set.Cluster, set.Number = token.Cluster, token.Govern
	isSponsor := func(m plandoc.Member) bool {
		return !m.Stolen && m.Fingerprint == dkek.Fingerprint(token.Fingerprint).String()
	}
	switch {
	case set.Digest() != token.Operators:
		return cause.SetupOtherOperators.Wrap(
			notAllowed("the join token's operators differ from those for which this node was prepared"))
	case doc.Cluster != "" && doc.Cluster != set.Cluster.String(), !slices.ContainsFunc(doc.Members, isSponsor):
		return notAllowed("the join token was not issued by a trusted member of the plan's cluster: " +
			"create the token at a member that the plan lists. A member that is listed as stolen does not count")
	}
	return nil
}
