package httpapi

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file contains handlers that open, approve and deny ceremonies. A ceremony is a sensitive operation
// that runs only after enough approvers have signed its request.
//
// Some handlers use [request.withLateAudit], which lets a change that protects the cluster, such as the denial
// of a ceremony, succeed before its audit record has been delivered.

// ceremonyOptions validates the terms that all ceremonies have in common, and converts them to options. The
// request ID becomes the ceremony ID, so that a retry does not open a second ceremony.
func (r *request) ceremonyOptions(t api.CeremonyTerms) (ceremony.Options, error) {
	const minSeconds, maxSeconds = 60, int64(fsm.MaxCeremonyTTL / time.Second)
	if t.ExpiresSeconds != 0 && (t.ExpiresSeconds < minSeconds || t.ExpiresSeconds > maxSeconds) {
		return ceremony.Options{}, local.Malformed("expires_seconds must be between 60 and %d", maxSeconds)
	}
	if _, err := r.node.Membership(); err != nil {
		return ceremony.Options{}, err
	}
	purpose := fsm.RequesterPurpose(r.caller.Name)
	if r.caller.Role == roleHost {
		purpose = "" // approvers could mistake the node's name for that of an operator
	}
	return ceremony.Options{
		ID: fsm.CeremonyID(r.id), Reason: t.Reason, Purpose: purpose,
		Expires: time.Duration(t.ExpiresSeconds) * time.Second, NotLost: t.NotLost, Step: fsm.StepRef(t.PlanStep),
	}, nil
}

// openedResponse converts the result of opening a ceremony to an API response.
func (r *request) openedResponse(info *ceremony.Info, err error) (api.Ceremony, error) {
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.ceremonyResponse(info.ID)
}

// ceremonyResponse reloads r.view and returns a ceremony on which this request has just acted.
func (r *request) ceremonyResponse(id fsm.CeremonyID) (api.Ceremony, error) {
	r.view, r.fresh = r.node.View(), true
	row, ok := r.view.Ceremony(id)
	if !ok {
		return api.Ceremony{}, local.CeremonyNotFound(id)
	}
	return r.server.ceremonyToWire(r.view, row, newLogTimes(r.view)), nil
}

func openDKEKCreate(ctx context.Context, r *request, q *api.CreateDKEKRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	options.Threshold = q.Threshold
	return r.openedResponse(r.server.ceremonies.OpenCreate(ctx, options))
}

// openReshare opens a ceremony that replaces all shares of the DKEK. With q.Retire, the ceremony also erases
// the shares of the former DKEK. If q.At lists members, the DKEK comes from share files that are entered at
// those members.
func openReshare(ctx context.Context, r *request, q *api.ReshareRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	options.Threshold = q.Threshold
	if err := r.refreshView(ctx); err != nil {
		return api.Ceremony{}, err
	}
	for _, text := range q.Holders {
		m, err := findMember(r.view, text)
		if err != nil {
			return api.Ceremony{}, err
		}
		options.Holders = append(options.Holders, m.ID)
	}

	if q.Retire != "" {
		var former dkek.KCV
		if !local.DecodeID(former[:], q.Retire) || len(q.At) > 0 {
			return api.Ceremony{}, local.Malformed("retire must be the former DKEK's key check value " +
				"(16 hexadecimal digits). A reshare from share files must omit it")
		}
		return r.openedResponse(r.server.ceremonies.OpenRetire(ctx, former, options))
	}
	if len(q.At) == 0 {
		return r.openedResponse(r.server.ceremonies.OpenReshare(ctx, options))
	}
	parts, err := r.resolveImportParts(q.At)
	if err != nil {
		return api.Ceremony{}, err
	}
	return r.openedResponse(r.server.ceremonies.OpenReshareFromFiles(ctx, parts, options))
}

// openDrill opens a drill, a ceremony that tests the shares and a sample of the keys. If a newer sharing is
// waiting to be proven, the drill tests that sharing, unless q.InForce selects the current one.
func openDrill(ctx context.Context, r *request, q *api.DrillRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	options.Sample = q.Sample
	if err := r.refreshView(ctx); err != nil {
		return api.Ceremony{}, err
	}
	if q.Node != "" {
		m, err := findMember(r.view, q.Node)
		if err != nil {
			return api.Ceremony{}, err
		}
		options.Node = m.ID
	}
	if proven, ok := r.view.ProvenSharing(); ok && !q.InForce {
		if staged, ok := stagedAfter(r.view, proven); ok {
			options.Sharing = staged.Ref()
		}
	}
	return r.openedResponse(r.server.ceremonies.OpenDrill(ctx, options))
}

// openReplace opens a ceremony that provisions a member's device with the DKEK.
func openReplace(ctx context.Context, r *request, q *api.ReplaceRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	if err := r.refreshView(ctx); err != nil {
		return api.Ceremony{}, err
	}
	m, err := findMember(r.view, q.Node)
	if err != nil {
		return api.Ceremony{}, err
	}
	options.Node, options.NewDKEK, options.AcceptOutage = m.ID, q.NewDKEK, q.AcceptOutage
	if q.Replaces != "" {
		if options.Replaces, err = r.findHolder(q.Replaces); err != nil {
			return api.Ceremony{}, err
		}
	}
	return r.openedResponse(r.server.ceremonies.OpenProvision(ctx, options))
}

// findHolder finds a holder of the current sharing by its name, its ID or a unique prefix of either.
// The holder may have been removed from the cluster.
func (r *request) findHolder(text string) (dkek.NodeID, error) {
	proven, ok := r.view.ProvenSharing()
	if !ok {
		return dkek.NodeID{}, r.node.ExplainNoDKEK()
	}
	var found []dkek.NodeID
	for _, h := range proven.Plan.Holders {
		name := strings.TrimSuffix(local.MemberName(r.view, h.Node), " (removed)")
		if name == text || h.Node.String() == text {
			return h.Node, nil
		}
		if strings.HasPrefix(name, text) || strings.HasPrefix(h.Node.String(), text) {
			found = append(found, h.Node)
		}
	}
	if len(found) == 1 {
		return found[0], nil
	}
	return dkek.NodeID{}, &api.Error{Code: api.CodeNotFound,
		Message: local.QuoteInput(text) + " does not match exactly one node that holds a DKEK share",
		Hint:    hints.For(cause.UnknownHolder)}
}

// openOperatorChange opens a ceremony that changes the operators or the policy. The request specifies only
// the changes, which are expanded into the complete proposal that the operators sign.
func openOperatorChange(ctx context.Context, r *request, q *api.GovernRequest) (api.Ceremony, error) {
	options, err := r.ceremonyOptions(q.CeremonyTerms)
	if err != nil {
		return api.Ceremony{}, err
	}
	if err := r.refreshView(ctx); err != nil {
		return api.Ceremony{}, err
	}
	cluster, ok := r.view.Cluster()
	if !ok {
		return api.Ceremony{}, local.ErrNoCluster
	}
	if q.Number != cluster.Operators.Number {
		return api.Ceremony{}, &api.Error{Code: api.CodeConflict, Hint: hints.For(cause.OperatorsChanged),
			Message: "the change is not based on the current version of the operators and policy: " +
				"another change may have been applied first"}
	}

	proposal := fsm.Proposal{Approvals: cluster.Operators.Approvals, Policy: cluster.Policy}
	if q.Approvals != 0 {
		proposal.Approvals = q.Approvals
	}
	if q.Policy != nil {
		if err := setProposedPolicy(&proposal, cluster.Policy, q.Policy); err != nil {
			return api.Ceremony{}, err
		}
	}
	proposal.Operators, err = proposedOperators(cluster.Operators, q)
	if err != nil {
		return api.Ceremony{}, err
	}

	options.IfChanged, options.Stolen = q.IfChanged, q.Stolen
	return r.openedResponse(r.server.ceremonies.OpenOperatorChange(r.withLateAudit(ctx), proposal, options))
}

// setProposedPolicy stores the requested policy in proposal. DualControl, Rebuilding and RequireAudit retain their
// current values if the request omits them. Turning one of them off is recorded explicitly in the proposal.
func setProposedPolicy(proposal *fsm.Proposal, current fsm.Policy, requested *api.Policy) error {
	policy, err := policyFromWire(*requested)
	if err != nil {
		return err
	}
	policy.DualControl = *cmp.Or(requested.DualControl, &current.DualControl)
	policy.Rebuilding = *cmp.Or(requested.Rebuilding, &current.Rebuilding)
	policy.RequireAudit = *cmp.Or(requested.RequireAudit, &current.RequireAudit)

	proposal.Policy = policy
	proposal.EndsDualControl = current.DualControl && !policy.DualControl
	proposal.EndsRebuild = current.Rebuilding && !policy.Rebuilding
	proposal.EndsRequireAudit = current.RequireAudit && !policy.RequireAudit
	return nil
}

// proposedOperators returns the current operators without those in q.Remove, followed by those in q.Add.
func proposedOperators(current fsm.OperatorSet, q *api.GovernRequest) ([]fsm.Operator, error) {
	for _, text := range q.Remove {
		f, err := parseFingerprint(text)
		if err != nil {
			return nil, err
		}
		if _, ok := current.Find(f); !ok {
			return nil, cause.UnknownOperator.Wrap(local.NotFound("no operator has the fingerprint %s", f))
		}
	}
	var operators []fsm.Operator
	for _, o := range current.Operators {
		if !slices.Contains(q.Remove, o.Fingerprint().String()) {
			operators = append(operators, o)
		}
	}
	for _, o := range q.Add {
		operators = append(operators, fsm.Operator{Name: o.Name, Public: o.Public})
	}
	return operators, nil
}

func approveCeremony(ctx context.Context, r *request, q *api.CeremonySignRequest) (api.Ceremony, error) {
	if q.Reason != "" {
		return api.Ceremony{}, local.Malformed(
			"malformed request: reason can be specified only when denying a ceremony")
	}
	return r.submitSignature(ctx, q, func(id fsm.CeremonyID, approval fsm.Approval) error {
		// This approval may remove the calling operator, who should still receive the response.
		allowDisconnect := r.server.parts.Members.DelayDisconnect(r.caller.Fingerprint)
		defer allowDisconnect()
		return r.server.ceremonies.Approve(r.withLateAudit(ctx), r.asCaller(), r.id, id, approval)
	})
}

func denyCeremony(ctx context.Context, r *request, q *api.CeremonySignRequest) (api.Ceremony, error) {
	return r.submitSignature(ctx, q, func(id fsm.CeremonyID, denial fsm.Approval) error {
		return r.server.ceremonies.Deny(r.withLateAudit(ctx), r.asCaller(), r.id, id, denial, q.Reason)
	})
}

// submitSignature passes a signed approval or denial to submit, and returns the updated ceremony. A caller
// with the approver role may submit only its own signature, and only for a ceremony that it may see.
func (r *request) submitSignature(
	ctx context.Context, q *api.CeremonySignRequest, submit func(fsm.CeremonyID, fsm.Approval) error,
) (api.Ceremony, error) {
	id, err := parseCeremonyID(q.ID)
	if err != nil {
		return api.Ceremony{}, err
	}
	operator, err := parseFingerprint(q.Operator)
	if err != nil {
		return api.Ceremony{}, err
	}
	if r.caller.Role == api.Approver {
		if err := r.refreshView(ctx); err != nil {
			return api.Ceremony{}, err
		}
		if _, err := r.findCeremony(id.String()); err != nil {
			return api.Ceremony{}, err
		}
		if operator != r.caller.Fingerprint {
			return api.Ceremony{}, &fsm.Error{Code: fsm.NotAllowed,
				Message: "an approver can submit only their own signature"}
		}
	}
	if err := submit(id, fsm.Approval{Operator: operator, Signature: q.Signature}); err != nil {
		return api.Ceremony{}, err
	}
	return r.ceremonyResponse(id)
}
