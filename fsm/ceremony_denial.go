package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/marker"
)

// vetoOverrideSince is the first command version in which fewer than k operators cannot keep k others
// from removing them, neither by denials nor by ceremonies that they leave open.
const vetoOverrideSince = 7

// RequesterPurpose returns the purpose of a ceremony that a node opens for the caller of this name. Each
// operator who is named so can have a change of operators open, and can withdraw it.
func RequesterPurpose(name string) string { return marker.AskedForBy(name) }

// requestingOperatorName returns the name of the operator who asked for a ceremony according to its opener, or "".
func (t *txn) requestingOperatorName(o *CeremonyRequest) string {
	operator, _ := t.cluster().Operators.findByPurpose(o.Purpose)
	return operator.Name
}

// findByPurpose returns the operator whom a purpose names. One with a remark names nobody: released commands apply that way.
func (s OperatorSet) findByPurpose(purpose string) (Operator, bool) {
	for _, operator := range s.Operators {
		if purpose == RequesterPurpose(operator.Name) {
			return operator, true
		}
	}
	return Operator{}, false
}

// CeremonyDeny is an operator's signature against a ceremony: over the exact bytes of its Open,
// domain [DomainDeny]. It ends the ceremony, with two exceptions since version 7. A change that
// removes an operator's key stays open while k operators have not denied it. A rule that drops
// approvers stays open after their denials, while enough others can approve it. The operator who
// asked for such a ceremony ends it alone. A client that the ceremony's rule names denies as an operator does.
type CeremonyDeny struct {
	Ceremony CeremonyID `cbor:"1,keyasint"`
	Denial   Approval   `cbor:"2,keyasint"`
	Reason   string     `cbor:"3,keyasint,omitempty"` // not signed
}

func (*CeremonyDeny) Kind() Kind { return KindCeremonyDeny }

func (b *CeremonyDeny) apply(t *txn) (Value, *Error) {
	c, err := t.requireOpenCeremony(b.Ceremony)
	if err != nil {
		return Value{}, err
	}
	if err := validateText("reason", b.Reason, MaxReasonLen); err != nil {
		return Value{}, err
	}
	operator, err := t.requireSigner(c, b.Denial.Operator)
	if err != nil {
		return Value{}, err
	}
	if err := verifyMessage(operator.Public, DomainDeny, c.Open, t.supportedSignature(b.Denial)); err != nil {
		return Value{}, err
	}
	if c.deniedBy(b.Denial.Operator) {
		return Value{}, nil
	}
	next := *c
	next.Denials = append(slices.Clone(c.Denials), b.Denial)
	if b.Reason != "" && t.clusterVersion() >= ApproversSince {
		next.Objections = make([]string, len(next.Denials))
		copy(next.Objections, c.Objections)
		next.Objections[len(c.Denials)] = b.Reason
	}
	detail := "by " + operator.Name
	if b.Reason != "" {
		detail += ": " + b.Reason
	}
	denial := newAttrs("denied_by", t.formatIdentity(b.Denial.Operator)).with("denial_reason", b.Reason)
	if !t.staysOpenAfterDenial(&next, operator) {
		t.closeCeremony(&next, OutcomeDenied, detail, denial)
		return Value{}, nil
	}
	next.Approvals = nil
	for _, a := range c.Approvals {
		if a.Operator != b.Denial.Operator {
			next.Approvals = append(next.Approvals, a)
		}
	}
	t.putRow(&next)
	t.auditCeremony("ceremony deny", c, detail, denial)
	return Value{}, nil
}

func (c *Ceremony) deniedBy(operator dkek.Fingerprint) bool { return hasSigner(c.Denials, operator) }

// staysOpenAfterDenial tells whether a ceremony stays open after an operator's denial, which is in its row.
func (t *txn) staysOpenAfterDenial(c *Ceremony, by Operator) bool {
	if t.clusterVersion() < vetoOverrideSince {
		return false
	}
	o, err := parseCeremonyRequest(c.Open)
	set := t.cluster().Operators
	if err != nil || t.requestingOperatorName(o) == by.Name && by.keyIsIn(set.Operators) {
		return false
	}
	rule := t.RuleOf(o)
	signers := set.Operators
	if rule.RequiresApproval() {
		signers = slices.Concat(signers, t.ApproversAt(rule.Rule, set, t.now))
	}
	if barsVeto := o.Kind.spec().overridesVeto; barsVeto == nil || !barsVeto(t, o, by) {
		return false
	}
	var possible []Approval
	for _, x := range signers {
		if f := x.Fingerprint(); !c.deniedBy(f) {
			possible = append(possible, Approval{Operator: f})
		}
	}
	return o.countMissingApprovals(set, rule, possible) == 0
}

// removesOperator reports whether a proposal leaves out the key of any present operator.
func (t *txn) removesOperator(o *CeremonyRequest, _ Operator) bool {
	present := t.cluster().Operators.Operators
	return slices.ContainsFunc(present, func(x Operator) bool { return !x.keyIsIn(o.Proposal.Operators) })
}

// removesApprover reports whether a key's new rule still demands approvals, but no longer this approver's.
func (t *txn) removesApprover(o *CeremonyRequest, by Operator) bool {
	rule := t.RuleOf(o)
	return rule.RequiresApproval() && o.Change.Rule.Approvals > 0 && by.keyIsIn(rule.Rule.Named()) && !by.keyIsIn(o.Change.Rule.Named())
}

// keyIsIn tells whether a list has the operator's key.
func (o Operator) keyIsIn(list []Operator) bool { return containsFingerprint(list, o.Fingerprint()) }
