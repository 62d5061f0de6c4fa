package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// A key's approval rule ([KeyRule]) names two kinds of approver: operators, and clients with the
// role [RoleApprover]. The rule stores both kinds as [Operator] values, which hold a name and a
// public key. A rule is not updated when one of its approvers is removed or expires, so this file
// determines which of the named approvers can still sign.
//
// Operators and clients are identified by their public keys. The parameter named set is always an
// operator set of the cluster, against which the rule is evaluated.

// approversSince is the command version that introduced clients with the role [RoleApprover], and
// rules that do not count the requester's own approval ([KeyRule.ExcludesAsker]).
const approversSince = 8

// minVersion returns the lowest command version that supports the rule.
func (r KeyRule) minVersion() uint64 {
	if len(r.Clients) > 0 || r.ExcludesAsker {
		return approversSince
	}
	return rulesSince
}

// Named returns all approvers that the rule names: first the operators, then the clients.
func (r KeyRule) Named() []Operator { return slices.Concat(r.Approvers, r.Clients) }

// Names reports whether the rule names the given client as an approver. It returns false if r is
// nil.
func (r *RuleRecord) Names(client dkek.Fingerprint) bool {
	return r != nil && containsFingerprint(r.Rule.Clients, client)
}

func containsFingerprint(list []Operator, fingerprint dkek.Fingerprint) bool {
	return slices.ContainsFunc(list, func(o Operator) bool { return o.Fingerprint() == fingerprint })
}

// Approvers returns the active approvers of rule, those who can still approve at the current log time:
//
//   - the rule's operators who are in set;
//   - the rule's clients that have neither expired nor been removed;
//   - the rule's clients that have since become operators in set, with the same key.
func (v *View) Approvers(rule KeyRule, set OperatorSet) []Operator {
	return v.ApproversAt(rule, set, v.Time())
}

// ApproversAt is like [View.Approvers], but checks expiry at now, in Unix milliseconds.
func (v *View) ApproversAt(rule KeyRule, set OperatorSet, now int64) []Operator {
	active := rule.Among(set) // the rule's operators who are in set
	for _, approver := range rule.Clients {
		if v.isActiveApprover(approver.Fingerprint(), now) || approver.keyIsIn(set.Operators) {
			active = append(active, approver)
		}
	}
	return active
}

// isActiveApprover reports whether fingerprint belongs to an approver client that has not expired
// by now.
func (v *View) isActiveApprover(fingerprint dkek.Fingerprint, now int64) bool {
	client, ok := v.Client(fingerprint)
	return ok && client.Role == RoleApprover && !client.Expired(now)
}

// Spare returns how many more active approvers (see [View.Approvers]) the rule has than it needs. If
// that many are lost, at least one operator in set can still get a request approved, such as a request
// to change the rule. The result is negative if there are already too few.
func (r KeyRule) Spare(active []Operator, set OperatorSet) int {
	spare := len(active) - r.Approvals
	if !r.ExcludesAsker {
		return spare
	}
	for _, operator := range set.Operators {
		if !operator.keyIsIn(active) {
			return spare // if this operator makes the request, every approver counts
		}
	}
	// Every operator is an approver, so one approver is the requester and does not count.
	return spare - 1
}

// validateClients checks the number of approvers, and that the rule's clients are well formed. No
// client may have the key of an operator in set, or the name of one in r.Approvers. It does not check
// that the clients exist.
func (r KeyRule) validateClients(set OperatorSet) *Error {
	if len(r.Named()) > MaxOperators {
		return refuse(BadRequest, "an approval rule can have at most %d approvers", MaxOperators)
	}
	for _, client := range r.Clients {
		nameTaken := slices.ContainsFunc(r.Approvers, func(o Operator) bool { return o.Name == client.Name })
		if client.keyIsIn(set.Operators) || nameTaken {
			return refuse(BadRequest, "approver client %.63q must not have the same key or name as an operator",
				client.Name)
		}
	}
	// The clients' names, keys and order must meet the same requirements as those of an operator set.
	// Approvals: 1 is a placeholder that makes the set valid in other respects.
	return OperatorSet{Approvals: 1, Operators: r.Clients}.validate()
}

// validateApprover checks a [ClientAdd] that contains a public key, which only an approver has. The key
// is used to verify the client's approvals, so it must be a supported signing key.
func (b *ClientAdd) validateApprover() *Error {
	if b.Role != RoleApprover || len(b.Prefixes) > 0 || b.Verbs != 0 {
		return refuse(BadRequest,
			"a client that is added with a public key must be an approver, and cannot have prefixes or verbs")
	}
	fingerprint, err := validateIdentityKey(b.Public)
	if err != nil {
		return err
	}
	if fingerprint != b.Fingerprint {
		return refuse(BadRequest, "malformed request: the approver's public key does not match the fingerprint")
	}
	return nil
}

// voidApproverCeremonies voids the open ceremonies that a removed client has approved, and those
// that propose a rule which names the client. It does nothing unless the client was an approver.
func (t *txn) voidApproverCeremonies(removed *Client) {
	if removed.Role != RoleApprover {
		return
	}
	for _, ceremony := range t.listOpenCeremonies() {
		request, err := parseCeremonyRequest(ceremony.Open)
		// Change is set in a request that proposes a new rule.
		proposesRule := err == nil && request.Change != nil
		namedInProposal := proposesRule && containsFingerprint(request.Change.Rule.Clients, removed.Fingerprint)
		if hasSigner(ceremony.Approvals, removed.Fingerprint) || namedInProposal {
			t.closeCeremony(ceremony, OutcomeVoid, "approver "+removed.Name+" was removed")
		}
	}
}

// Signer looks up a signer of a ceremony by fingerprint. It searches set, which should be the
// operator set that the request refers to, and then the clients of the request's rule. It finds
// such a client even if the client has since been removed.
func (v *View) Signer(request *CeremonyRequest, set OperatorSet, fingerprint dkek.Fingerprint) (Operator, bool) {
	return withRuleClients(set, v.RuleOf(request)).Find(fingerprint)
}

// withRuleClients returns set extended by the clients of rule, which may be nil. The result contains
// everyone who may sign a ceremony under that rule.
func withRuleClients(set OperatorSet, rule *RuleRecord) OperatorSet {
	if rule != nil {
		set.Operators = slices.Concat(set.Operators, rule.Rule.Clients)
	}
	return set
}

// requireSigner returns the signer of an approval or denial of an open ceremony. The fingerprint
// must belong to a current operator, or to an active approver client that the ceremony's rule names.
func (t *txn) requireSigner(ceremony *Ceremony, fingerprint dkek.Fingerprint) (Operator, *Error) {
	set := t.cluster().Operators
	if operator, ok := set.Find(fingerprint); ok {
		return operator, nil
	}
	if request, err := parseCeremonyRequest(ceremony.Open); err == nil && t.isActiveApprover(fingerprint, t.now) {
		if approver, ok := t.Signer(request, set, fingerprint); ok {
			return approver, nil
		}
	}
	// The signer is refused. An expired client gets the more specific error.
	if err := t.checkClientNotExpired(fingerprint); err != nil {
		return Operator{}, err
	}
	return Operator{}, refuse(NotAllowed,
		"%v is not an operator or an approver of this ceremony: check which key you are signing with", fingerprint)
}
