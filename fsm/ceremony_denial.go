package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/marker"
)

// vetoOverrideSince is the first command version in which operators cannot block their own removal,
// provided that enough others approve it. In earlier versions they could do so by denying the
// ceremony, or by leaving conflicting ceremonies open.
const vetoOverrideSince = 7

// RequesterPurpose returns the [CeremonyRequest.Purpose] with which a node records that it opened a
// ceremony on behalf of the named caller, such as "asked for by alice".
//
// Since command version 7, the name matters in an operator change, the ceremony that changes the
// operators or the policy. Each operator can have one such ceremony open in their name, and can
// withdraw it by denying it.
func RequesterPurpose(name string) string { return marker.RequestedBy(name) }

// requestingOperatorName returns the name of the operator who requested a ceremony, according to the
// purpose that the opening member wrote. It returns "" if that purpose names no current operator.
func (t *txn) requestingOperatorName(req *CeremonyRequest) string {
	operator, _ := t.cluster().Operators.findByPurpose(req.Purpose)
	return operator.Name
}

// findByPurpose returns the operator whose [RequesterPurpose] is exactly purpose.
//
// The opening member may append a remark in parentheses to the name. Such a purpose matches no operator.
// That must not change, because existing log entries were applied in this way.
func (s OperatorSet) findByPurpose(purpose string) (Operator, bool) {
	for _, operator := range s.Operators {
		if purpose == RequesterPurpose(operator.Name) {
			return operator, true
		}
	}
	return Operator{}, false
}

// CeremonyDeny is the command that records a signed objection to an open ceremony. The signer is an
// operator or, in a ceremony about a key, a client that the key's approval rule names.
//
// A single denial normally closes the ceremony. Since command version 7 there are two exceptions,
// so that people cannot veto their own removal if enough others want it. These ceremonies stay open
// as long as those who have not denied them are enough to approve them:
//
//   - an operator change that removes any operator's key;
//   - a change of an approval rule that drops the signer as an approver, but still requires approvals.
//
// The operator who requested such a ceremony can still close it with a single denial.
type CeremonyDeny struct {
	Ceremony CeremonyID `cbor:"1,keyasint"`
	Denial   Approval   `cbor:"2,keyasint"`           // signature over the encoded request, under [DomainDeny]
	Reason   string     `cbor:"3,keyasint,omitempty"` // not covered by the signature
}

// Kind returns [KindCeremonyDeny].
func (*CeremonyDeny) Kind() Kind { return KindCeremonyDeny }

func (cmd *CeremonyDeny) apply(t *txn) (Value, *Error) {
	c, err := t.requireOpenCeremony(cmd.Ceremony)
	if err != nil {
		return Value{}, err
	}
	if err := validateText("reason", cmd.Reason, MaxReasonLen); err != nil {
		return Value{}, err
	}
	denier, err := t.requireSigner(c, cmd.Denial.Operator)
	if err != nil {
		return Value{}, err
	}
	// c.Open is the encoded request. supportedSignature returns nil, which fails verification, if the
	// signature is in a format that the cluster's command version does not allow yet.
	if err := verifyMessage(denier.Public, DomainDeny, c.Open, t.supportedSignature(cmd.Denial)); err != nil {
		return Value{}, err
	}
	if c.deniedBy(cmd.Denial.Operator) {
		return Value{}, nil
	}

	updated := *c
	updated.Denials = append(slices.Clone(c.Denials), cmd.Denial)
	if cmd.Reason != "" && t.clusterVersion() >= approversSince {
		// The field Objections was introduced in command version approversSince. Objections[i] is the
		// reason for Denials[i], so earlier denials without a reason get "".
		updated.Objections = make([]string, len(updated.Denials))
		copy(updated.Objections, c.Objections)
		updated.Objections[len(c.Denials)] = cmd.Reason
	}

	detail := "by " + denier.Name
	if cmd.Reason != "" {
		detail += ": " + cmd.Reason
	}
	attrs := newAttrs("denied_by", t.formatIdentity(cmd.Denial.Operator)).with("denial_reason", cmd.Reason)
	if !t.staysOpenAfterDenial(&updated, denier) {
		t.closeCeremony(&updated, OutcomeDenied, detail, attrs)
		return Value{}, nil
	}

	// The denial replaces any earlier approval by the same signer.
	updated.Approvals = nil
	for _, approval := range c.Approvals {
		if approval.Operator != cmd.Denial.Operator {
			updated.Approvals = append(updated.Approvals, approval)
		}
	}
	t.putRow(&updated)
	t.auditCeremony("ceremony deny", c, detail, attrs)
	return Value{}, nil
}

// deniedBy reports whether the signer with the given fingerprint has denied c.
func (c *Ceremony) deniedBy(signer dkek.Fingerprint) bool { return hasSigner(c.Denials, signer) }

// staysOpenAfterDenial reports whether one of the exceptions described at [CeremonyDeny] applies.
// c.Denials must already include the denial by denier.
func (t *txn) staysOpenAfterDenial(c *Ceremony, denier Operator) bool {
	if t.clusterVersion() < vetoOverrideSince {
		return false
	}
	req, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return false
	}
	set := t.cluster().Operators
	// A key's approval rule may list a client who has the same name as the requesting operator. The name
	// alone is therefore not enough, and the denier must also have an operator's key.
	if t.requestingOperatorName(req) == denier.Name && denier.keyIsIn(set.Operators) {
		return false // the requester withdraws the request
	}

	// signers is everyone who can sign: the operators and, in a ceremony about a key, its rule's approvers.
	rule := t.RuleOf(req)
	signers := set.Operators
	if rule.RequiresApproval() {
		signers = slices.Concat(signers, t.ApproversAt(rule.Rule, set, t.now))
	}
	// Two kinds of ceremony have this hook, one for each exception: removesOperator and removesApprover.
	if overridesVeto := req.Kind.spec().overridesVeto; overridesVeto == nil || !overridesVeto(t, req, denier) {
		return false
	}

	// Count the approvals that the ceremony would get if everyone who has not denied it approved.
	var possible []Approval
	for _, signer := range signers {
		if fingerprint := signer.Fingerprint(); !c.deniedBy(fingerprint) {
			possible = append(possible, Approval{Operator: fingerprint})
		}
	}
	return req.countMissingApprovals(set, rule, possible) == 0
}

// removesOperator reports whether an operator change omits the key of any current operator. It
// ignores who denies the change. If only denials by the removed operator could be overridden, that
// operator could still veto the change with a key stolen from another operator.
func (t *txn) removesOperator(req *CeremonyRequest, _ Operator) bool {
	current := t.cluster().Operators.Operators
	return slices.ContainsFunc(current, func(op Operator) bool { return !op.keyIsIn(req.Proposal.Operators) })
}

// removesApprover reports whether a change of a key's approval rule drops denier as an approver,
// and the new rule still requires approvals. Removing the rule altogether does not count: that drops
// every approver, so counting it would leave none of them a veto.
func (t *txn) removesApprover(req *CeremonyRequest, denier Operator) bool {
	current := t.RuleOf(req)
	if !current.RequiresApproval() || req.Change.Rule.Approvals <= 0 {
		return false
	}
	// Named lists all approvers of a rule, both operators and clients.
	return denier.keyIsIn(current.Rule.Named()) && !denier.keyIsIn(req.Change.Rule.Named())
}

// keyIsIn reports whether list contains an operator with the same key as o, under any name.
func (o Operator) keyIsIn(list []Operator) bool { return containsFingerprint(list, o.Fingerprint()) }
