package fsm

// checkOperatorChangeRequest checks a request to change the operators or the cluster's policy.
func (t *txn) checkOperatorChangeRequest(req *CeremonyRequest, _ *Ceremony) *Error {
	proposed := OperatorSet{
		Cluster:   req.Cluster,
		Number:    req.Govern.Number + 1,
		Approvals: req.Proposal.Approvals,
		Operators: req.Proposal.Operators,
	}
	if err := proposed.validate(); err != nil {
		return err
	}
	if err := req.Proposal.Policy.validate(); err != nil {
		return err
	}
	// A proposal that turns off dual control or required auditing must confirm this with a separate flag.
	if err := t.checkEndsDualControl(req.Proposal); err != nil {
		return err
	}
	if err := t.checkEndsRequireAudit(req.Proposal); err != nil {
		return err
	}
	if err := t.checkOperatorsNotMembers(proposed.Operators); err != nil {
		return err
	}
	if err := t.operatorChangeQuota().checkCapacity(); err != nil {
		return err
	}

	for _, other := range t.listOpenCeremonies() {
		if other.Kind == CeremonyOperatorChange && t.blocksOperatorChange(other, req) {
			return ceremonyInProgressError(other, "a change of operators or policy is already pending")
		}
	}
	return nil
}

// blocksOperatorChange reports whether the open operator change other prevents req from being opened.
//
// Before command version [vetoOverrideSince], only one change may be open at all, so an operator can
// block their own removal by leaving a change open. From that version on, each operator may have one
// change open. Requests that name no operator all have the name "", so only one of them may be open.
// The first change to be approved voids the rest.
func (t *txn) blocksOperatorChange(other *Ceremony, req *CeremonyRequest) bool {
	otherReq, err := parseCeremonyRequest(other.Open)
	if err != nil || t.clusterVersion() < vetoOverrideSince {
		return true
	}
	return t.requestingOperatorName(otherReq) == t.requestingOperatorName(req)
}
