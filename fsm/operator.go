package fsm

import (
	"bytes"
	"crypto/sha256"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Operator is a person who administers the cluster and approves ceremonies by signing their requests.
type Operator struct {
	Name string `cbor:"1,keyasint"`
	// Public is the operator's Ed25519 or ECDSA P-256 public key, as a DER SubjectPublicKeyInfo.
	Public []byte `cbor:"2,keyasint"`
}

// Fingerprint returns the SHA-256 of the operator's public key, which identifies the operator.
func (o Operator) Fingerprint() dkek.Fingerprint { return FingerprintOf(o.Public) }

// OperatorSet lists the operators of a cluster, and specifies how many of them must approve a ceremony.
//
// The sets of a cluster form a chain, in which each set is approved by the operators of the previous
// one. Every member pins a set on its own disk, and follows the chain from there with
// [VerifyOperatorChange]. A malicious Raft leader therefore cannot substitute its own operators.
type OperatorSet struct {
	Cluster   dkek.ClusterID `cbor:"1,keyasint"`
	Number    uint64         `cbor:"2,keyasint"` // the position in the chain, starting at 1
	Approvals int            `cbor:"3,keyasint"` // how many distinct operators must sign, also called k
	Operators []Operator     `cbor:"4,keyasint"` // sorted by fingerprint
}

// Digest returns the SHA-256 of "keycustodian v1 operators", a zero byte and the deterministic CBOR
// encoding of the set.
func (s OperatorSet) Digest() dkek.Hash {
	encoded, err := marshalCanonical(&s)
	if err != nil {
		return dkek.Hash{} // not reached: encoding this type cannot fail
	}
	return sha256.Sum256(append([]byte("keycustodian v1 operators\x00"), encoded...))
}

// Find returns the operator with the given fingerprint, and reports whether there is one.
func (s OperatorSet) Find(fingerprint dkek.Fingerprint) (Operator, bool) {
	for _, operator := range s.Operators {
		if operator.Fingerprint() == fingerprint {
			return operator, true
		}
	}
	return Operator{}, false
}

// Validate returns an [Error] if the set is malformed. A set must have 1 to [MaxOperators] operators,
// sorted by fingerprint, whose names and keys are valid and distinct. Approvals must be between 1 and
// the number of operators.
func (s OperatorSet) Validate() error {
	if err := s.validate(); err != nil {
		return err
	}
	return nil
}

// validate implements [OperatorSet.Validate].
func (s OperatorSet) validate() *Error {
	if len(s.Operators) == 0 || len(s.Operators) > MaxOperators {
		return refuse(BadRequest, "the cluster would have %d operators, but must have 1 to %d",
			len(s.Operators), MaxOperators)
	}
	if s.Approvals < 1 || s.Approvals > len(s.Operators) {
		return refuse(BadRequest, "cannot require %s from %s: the number of approvals must be between 1 and %d",
			words.Count(s.Approvals, "approval"), words.Count(len(s.Operators), "operator"), len(s.Operators))
	}

	seenNames := make(map[string]bool)
	var previous dkek.Fingerprint
	for i, operator := range s.Operators {
		if err := ValidateName(operator.Name); err != nil {
			return err
		}
		fingerprint, err := validateIdentityKey(operator.Public)
		if err != nil {
			return err
		}
		isAscending := i == 0 || bytes.Compare(previous[:], fingerprint[:]) < 0
		if seenNames[operator.Name] || !isAscending {
			return refuse(BadRequest, "operators must have distinct names and keys, and be sorted by fingerprint")
		}
		seenNames[operator.Name] = true
		previous = fingerprint
	}
	return nil
}

// Approval is a signature by one operator or approver. Typically it signs the exact bytes of a
// [CeremonyRequest] under [DomainApproval], or those of a [RecoverStatement] under [DomainRecover].
// The [Domain] keeps a signature for one purpose from being valid for another. Denials and signed
// device commands use the same type, with domains of their own.
type Approval struct {
	Operator  dkek.Fingerprint `cbor:"1,keyasint"` // the signer
	Signature []byte           `cbor:"2,keyasint"`
}

// VerifyApprovals verifies that a ceremony request refers to set, and that at least set.Approvals
// distinct operators of the set have signed it. rawRequest must be the exact bytes that were signed.
//
// Before a holder releases its share, it calls VerifyApprovals with the set that it has pinned.
func VerifyApprovals(set OperatorSet, rawRequest []byte, approvals []Approval) error {
	if err := verifyApprovals(set, rawRequest, approvals); err != nil {
		return err
	}
	return nil
}

// verifyApprovals implements [VerifyApprovals].
func verifyApprovals(set OperatorSet, rawRequest []byte, approvals []Approval) *Error {
	request, err := parseCeremonyRequest(rawRequest)
	if err != nil {
		return err
	}
	// request.Govern identifies the operator set under which the request was made.
	if request.Cluster != set.Cluster || request.Govern != set.Ref() {
		return refuse(NotAllowed, "ceremony %v was opened under a different set of operators or policy",
			request.Ceremony)
	}
	return set.verifySignatures(DomainApproval, rawRequest, approvals)
}

// verifySignatures verifies that every approval is a valid signature over message by an operator of
// the set, and that at least s.Approvals distinct operators have signed.
func (s OperatorSet) verifySignatures(domain Domain, message []byte, approvals []Approval) *Error {
	signers := make(map[dkek.Fingerprint]bool)
	for _, approval := range approvals {
		operator, ok := s.Find(approval.Operator)
		if !ok {
			return refuse(NotAllowed, "an approval was signed by %v, who is not an operator", approval.Operator)
		}
		if err := verifyMessage(operator.Public, domain, message, approval.Signature); err != nil {
			return err
		}
		signers[approval.Operator] = true
	}
	if len(signers) < s.Approvals {
		return refuse(NotAllowed, "not enough operators have approved: got %s, need %d",
			words.Count(len(signers), "approval"), s.Approvals)
	}
	return nil
}

// OperatorSetRef identifies an [OperatorSet] by its number and its digest.
type OperatorSetRef struct {
	Number uint64    `cbor:"1,keyasint"`
	Digest dkek.Hash `cbor:"2,keyasint"`
}

// Ref returns a reference to the set.
func (s OperatorSet) Ref() OperatorSetRef {
	return OperatorSetRef{Number: s.Number, Digest: s.Digest()}
}

// OperatorSetRecord is one link in the chain of operator sets. The first record is created with the
// cluster. Each approved change of the operators or the policy appends another.
//
// An OperatorSetRecord is a row of [TableGoverns]. Its primary key, as reported in [Change.Key], is
// Number as 8 big-endian bytes.
type OperatorSetRecord struct {
	Number   uint64      `cbor:"1,keyasint"` // the same as Set.Number
	Previous dkek.Hash   `cbor:"2,keyasint"` // the digest of the previous set; zero in the first record
	Digest   dkek.Hash   `cbor:"3,keyasint"` // the digest of Set
	Set      OperatorSet `cbor:"4,keyasint"`
	Policy   Policy      `cbor:"5,keyasint"` // the cluster policy that took effect with Set
	// Open is the encoded [CeremonyRequest] that proposed Set, and Approvals are the signatures of the
	// previous set's operators over exactly those bytes. Both are empty in the first record.
	Open      []byte     `cbor:"6,keyasint,omitempty"`
	Approvals []Approval `cbor:"7,keyasint,omitempty"`
}

func (*OperatorSetRecord) table() Table         { return TableGoverns }
func (r *OperatorSetRecord) primaryKey() string { return uint64Key(r.Number) }

// VerifyOperatorChange verifies that enough operators of the pinned set have signed the request in
// record, and returns the set that this request proposes. It reads only record.Open and
// record.Approvals, because the other fields are not signed. On error, it returns pinned.
func VerifyOperatorChange(pinned OperatorSet, record *OperatorSetRecord) (OperatorSet, error) {
	next, _, err := verifyOperatorChange(pinned, record.Open, record.Approvals)
	if err != nil {
		return pinned, err
	}
	return next, nil
}

// verifyOperatorChange implements [VerifyOperatorChange]. It also returns the request's proposal, which
// contains the new policy.
func verifyOperatorChange(
	pinned OperatorSet, rawRequest []byte, approvals []Approval,
) (OperatorSet, *Proposal, *Error) {
	if err := verifyApprovals(pinned, rawRequest, approvals); err != nil {
		return pinned, nil, err
	}
	request, err := parseCeremonyRequest(rawRequest)
	if err != nil {
		return pinned, nil, err
	}
	if request.Kind != CeremonyOperatorChange || request.Proposal == nil {
		return pinned, nil, refuse(NotAllowed, "ceremony %v does not change the operators", request.Ceremony)
	}

	next := OperatorSet{
		Cluster:   pinned.Cluster,
		Number:    pinned.Number + 1,
		Approvals: request.Proposal.Approvals,
		Operators: request.Proposal.Operators,
	}
	if err := next.validate(); err != nil {
		return pinned, nil, err
	}
	return next, request.Proposal, nil
}

// A change of the operators, the cluster's policy or a key's approval rule has a side effect: it
// voids the open ceremonies that depend on the previous values. That happens even if the new values
// are the same. The comparisons in this file let callers detect such a redundant change before
// anybody signs it.

// Changes reports whether p differs from the given operator set and policy. Renaming an operator
// counts as a change. Setting a policy field to its default explicitly does not (see [Policy.equal]).
func (p *Proposal) Changes(set OperatorSet, policy Policy) bool {
	sameOperator := func(a, b Operator) bool { return sameOperatorKey(a, b) && a.Name == b.Name }
	return p.Approvals != set.Approvals ||
		!slices.EqualFunc(p.Operators, set.Operators, sameOperator) ||
		!p.Policy.equal(policy)
}

// equal reports whether p and other have the same settings. In the fields Copies, StaleFor and
// DeleteWait, zero stands for a default. They are therefore compared by their effective values, which
// CopiesOrDefault, StaleTime and DeleteTime return.
func (p Policy) equal(other Policy) bool {
	return p.CopiesOrDefault() == other.CopiesOrDefault() &&
		p.StaleTime() == other.StaleTime() &&
		p.DeleteTime() == other.DeleteTime() &&
		p.Threshold == other.Threshold &&
		slices.Equal(p.Legacy, other.Legacy) &&
		p.DualControl == other.DualControl &&
		p.Rebuilding == other.Rebuilding &&
		p.RequireAudit == other.RequireAudit
}

// Equal reports whether r and other require the same approvals. It compares approvers by their
// public keys, and ignores their names.
func (r KeyRule) Equal(other KeyRule) bool {
	return r.Approvals == other.Approvals &&
		r.ExcludesAsker == other.ExcludesAsker &&
		slices.EqualFunc(r.Approvers, other.Approvers, sameOperatorKey) &&
		slices.EqualFunc(r.Clients, other.Clients, sameOperatorKey)
}

// sameOperatorKey reports whether a and b have the same public key.
func sameOperatorKey(a, b Operator) bool { return a.Fingerprint() == b.Fingerprint() }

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
