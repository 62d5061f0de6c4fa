package fsm

import (
	"slices"
	"strconv"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// A ceremony is a sensitive action that requires signed approvals, such as loading the DKEK into a
// device or changing the operators. It passes through these steps:
//
//  1. A member, called the opener, submits a signed [CeremonyRequest] with [CeremonyOpen].
//  2. Operators, or a key's approvers, sign the request ([CeremonyApprove]) or object to it
//     ([CeremonyDeny]).
//  3. Once there are enough approvals, the nodes carry out the action and record their progress,
//     for example with [Release] and [DeviceProof].
//  4. A member records the outcome with [CeremonyClose].
//
// A ceremony that only changes the replicated state, such as a change of operators, skips the last
// two steps: its final approval enacts and closes it. One that permits a key operation, or a change
// under dual control, is closed when that permission is used up. [ceremonyKindSpec] describes how the
// kinds of ceremony differ. A ceremony is often called by its kind: "a create" is the ceremony that
// creates the first DKEK, and "a reshare" one that replaces the shares.

// An Outcome describes how a ceremony ended.
type Outcome string

const (
	// OutcomeOpen means that the ceremony has not been closed yet.
	OutcomeOpen Outcome = ""
	// OutcomeSuccess means that the replicated state shows the ceremony to be complete.
	OutcomeSuccess Outcome = "success"
	// OutcomeUnproven means that every holder received its share in a reshare, but some holder had
	// no device in which to prove the new sharing. A drill can still prove it.
	OutcomeUnproven Outcome = "unproven"
	// OutcomeFailed means that a participating node gave up because of an error, or that the opener
	// withdrew a scheduled drill.
	OutcomeFailed Outcome = "failed"
	// OutcomeLost means that a participating node lost a secret that it had only in memory. For
	// example, a recipient restarted and can no longer decrypt the shares that are sent to it.
	OutcomeLost Outcome = "lost"
	// OutcomeDenied means that an operator or approver rejected the ceremony.
	OutcomeDenied Outcome = "denied"
	// OutcomeExpired means that the ceremony was still open when its expiry time passed.
	OutcomeExpired Outcome = "expired"
	// OutcomeVoid means that another change invalidated the ceremony, such as a recovery, a change
	// of operators, a later sharing or the removal of a member.
	OutcomeVoid Outcome = "void"
)

// A Ceremony is the row that records the request, approvals, progress and outcome of a ceremony.
// Its primary key, as reported in a [Change], is the 16-byte ID. Its times are log times in Unix milliseconds.
type Ceremony struct {
	ID   CeremonyID   `cbor:"1,keyasint"`
	Kind CeremonyKind `cbor:"2,keyasint"`
	// Open is the encoded ceremony request, exactly as it was signed. [ParseCeremonyRequest]
	// decodes it.
	Open      []byte      `cbor:"3,keyasint"`
	Hash      dkek.Hash   `cbor:"4,keyasint"` // [HashCeremonyRequest] of the request
	Signature []byte      `cbor:"5,keyasint"` // the opener's signature over the request
	Opener    dkek.NodeID `cbor:"6,keyasint"` // the member that opened the ceremony
	Opened    uint64      `cbor:"7,keyasint"` // log index at which it was opened
	Time      int64       `cbor:"8,keyasint"` // time at which it was opened
	Expires   int64       `cbor:"9,keyasint"` // last time at which it can be approved or carried out

	// Approvals are the signatures in favour of the request.
	Approvals []Approval `cbor:"10,keyasint,omitempty"`
	// Approved is the log index at which the ceremony became approved, or 0 if it has not.
	Approved uint64 `cbor:"11,keyasint,omitempty"`
	// Cited reports whether the ceremony inherited its approval from a parent ceremony. A provision can
	// announce a reshare that is to follow it (see [Successor]), so that the operators approve both at
	// once. That reshare then "cites" the provision as its parent, and needs no approvals of its own.
	Cited bool `cbor:"12,keyasint,omitempty"`
	// Denials are the signatures against the request, made under [DomainDeny].
	Denials []Approval `cbor:"13,keyasint,omitempty"`

	// Releases lists the shares that holders have been allowed to send.
	Releases []ReleaseRecord `cbor:"14,keyasint,omitempty"`
	// Reports holds the [ReportStatement]s, in which recipients state the check value that they
	// obtained from the shares.
	Reports []Signed `cbor:"15,keyasint,omitempty"`

	Outcome  Outcome `cbor:"16,keyasint,omitempty"`
	Detail   string  `cbor:"17,keyasint,omitempty"` // explanation of the outcome
	Closed   uint64  `cbor:"18,keyasint,omitempty"` // log index at which it was closed, or 0
	ClosedAt int64   `cbor:"19,keyasint,omitempty"` // time at which it was closed, or 0

	// Recipients are the nodes that the request names to receive shares or imported keys.
	Recipients []dkek.NodeID `cbor:"20,keyasint,omitempty"`
	// Holders are normally the nodes that may release shares. In a create or a reshare, the field lists
	// the dealers and the holders of the new sharing. In an escrow, it lists the dealers and the nodes
	// that write the files.
	Holders []dkek.NodeID `cbor:"21,keyasint,omitempty"`

	// Files holds a [FileStatement] for each file written in an escrow or an export of the DKEK.
	Files []Signed `cbor:"22,keyasint,omitempty"`
	// Dealings holds the [DealingStatement]s of an escrow.
	Dealings []Signed `cbor:"23,keyasint,omitempty"`
	// Used holds the hash ([UseInput.Sum]) of each input for which a [CeremonyKeyUse] has been used.
	Used []dkek.Hash `cbor:"24,keyasint,omitempty"`

	// Objections holds the reasons for the denials: Objections[i] belongs to Denials[i]. The slice
	// ends at the last denial that has a reason. It is recorded since command version 8.
	Objections []string `cbor:"26,keyasint,omitempty"`
}

func (*Ceremony) table() Table           { return TableCeremonies }
func (c *Ceremony) primaryKey() string   { return string(c.ID[:]) }
func (c *Ceremony) secondaryKey() string { return uint64Key(c.Opened) }

// dependsOnNode reports whether c relies on the current key of the given node, which therefore must
// not rotate that key while c is open. A ceremony relies on its Recipients and Holders. Most kinds of
// ceremony also rely on their opener.
func (c *Ceremony) dependsOnNode(id dkek.NodeID) bool {
	if c.Opener == id && !c.Kind.spec().outlivesOpener {
		return true
	}
	return slices.Contains(c.Recipients, id) || slices.Contains(c.Holders, id)
}

// Live reports whether c is open, approved and unexpired at the log time now. Shares may be
// released only in a live ceremony.
func (c *Ceremony) Live(now int64) bool {
	return c.Outcome == OutcomeOpen && c.Approved != 0 && now <= c.Expires
}

// isEvictable reports whether c may be removed from the state at the log time now.
//
// Only a closed ceremony may be removed. Its row prevents the same request from being opened again,
// and a parent's approval from being inherited twice. The row is therefore retained until the request
// expires if anyone has approved or denied the ceremony, or if it inherited its approval. Other rows
// may be removed at once, because a member could otherwise fill the state by opening and closing
// ceremonies.
func (c *Ceremony) isEvictable(now int64) bool {
	signed := c.Cited || len(c.Approvals) > 0 || len(c.Denials) > 0
	return c.Outcome != OutcomeOpen && (!signed || c.Expires < now)
}

// listOpenCeremonies returns the ceremonies that have not been closed.
func (t *txn) listOpenCeremonies() []*Ceremony { return slices.Collect(t.OpenCeremonies()) }

// CeremonyOpen is the command that opens a ceremony. [SignCeremonyRequest] creates one.
type CeremonyOpen struct {
	Open      []byte `cbor:"1,keyasint"` // the encoded [CeremonyRequest]
	Signature []byte `cbor:"2,keyasint"` // the opener's signature over it, under [DomainOpen]
}

// Kind returns [KindCeremonyOpen].
func (*CeremonyOpen) Kind() Kind { return KindCeremonyOpen }

// CeremonyApprove is the command that adds an approval to an open ceremony. The signer is an
// operator or, in a ceremony about a key, a client that the key's approval rule names. A repeated
// approval changes nothing.
type CeremonyApprove struct {
	Ceremony CeremonyID `cbor:"1,keyasint"`
	Approval Approval   `cbor:"2,keyasint"`
}

// Kind returns [KindCeremonyApprove].
func (*CeremonyApprove) Kind() Kind { return KindCeremonyApprove }

func (b *CeremonyApprove) apply(t *txn) (Value, *Error) {
	c, err := t.requireOpenCeremony(b.Ceremony)
	if err != nil {
		return Value{}, err
	}
	if t.now > c.Expires {
		return Value{}, refuse(Expired, "ceremony %v has expired", c.ID)
	}

	operators := t.cluster().Operators
	signer, err := t.requireSigner(c, b.Approval.Operator)
	if err != nil {
		return Value{}, err
	}
	if hasSigner(c.Approvals, b.Approval.Operator) {
		return Value{}, nil // a repeated approval
	}
	if c.deniedBy(b.Approval.Operator) {
		return Value{}, refuse(WrongState,
			"%s has denied ceremony %v and can no longer approve it: request a new ceremony", signer.Name, c.ID)
	}
	// supportedSignature returns nil, which fails verification, if the signature is in a format that the
	// cluster's command version does not allow yet.
	if err := verifyMessage(signer.Public, DomainApproval, c.Open, t.supportedSignature(b.Approval)); err != nil {
		return Value{}, err
	}
	req, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return Value{}, err
	}
	// If a key's approval rule alone decides, an approval that would not count under that rule is refused.
	if err := t.checkApproverEligible(req, signer); err != nil {
		return Value{}, err
	}

	updated := *c
	updated.Approvals = append(slices.Clone(c.Approvals), b.Approval)
	if updated.Approved == 0 && req.countMissingApprovals(operators, t.RuleOf(req), updated.Approvals) == 0 {
		updated.Approved = t.logIndex
	}
	t.putRow(&updated)
	t.auditCeremony("ceremony approve", c, signer.Name,
		newAttrs("approved_by", t.formatSigners(updated.Approvals)...).
			with("approved", strconv.FormatBool(updated.Approved != 0)))

	// A kind of ceremony that only changes the replicated state has an enact hook, which makes the change.
	if enact := c.Kind.spec().enact; updated.Approved != 0 && enact != nil {
		return Value{}, enact(t, req, &updated)
	}
	return Value{}, nil
}

// enactOperatorChange installs the operators and the policy that the approved ceremony c proposes,
// and closes c. It voids all other open ceremonies, because they were opened for approval by the
// previous operator set.
func (t *txn) enactOperatorChange(_ *CeremonyRequest, c *Ceremony) *Error {
	if err := t.applyOperatorChange(c.Open, c.Approvals); err != nil {
		return err
	}
	t.closeCeremony(c, OutcomeSuccess, "")
	for _, other := range t.listOpenCeremonies() {
		t.closeCeremony(other, OutcomeVoid, "the operators were changed")
	}
	return nil
}

// checkOperatorsNotMembers returns an error if one of the operators has the same key as a member.
func (t *txn) checkOperatorsNotMembers(operators []Operator) *Error {
	for _, operator := range operators {
		if member, ok := t.MemberByFingerprint(operator.Fingerprint()); ok {
			return refuse(Exists, "member %s has the same key as operator %s: an operator must have a separate key",
				member.Name, operator.Name).WithCause(cause.KeyNotSeparate)
		}
	}
	return nil
}

// removeOperatorKeyClients removes each client that has the same key as one of the operators.
//
// One key cannot be both a client's and an operator's. Refusing the operator change instead would let
// a single malicious member block it, by adding a client with a new operator's key.
func (t *txn) removeOperatorKeyClients(operators []Operator) {
	for _, operator := range operators {
		if client, ok := t.Client(operator.Fingerprint()); ok {
			t.removeClient(client, "its key is operator "+operator.Name+"'s")
		}
	}
}

// requireOpenCeremony returns the ceremony with the given ID. It returns an error if the node that
// proposed the command is not a member, or if the ceremony is unknown or closed.
func (t *txn) requireOpenCeremony(id CeremonyID) (*Ceremony, *Error) {
	if _, err := t.requireProposer(); err != nil {
		return nil, err
	}
	c, ok := t.Ceremony(id)
	if !ok {
		return nil, refuse(NotFound, "ceremony %v not found", id)
	}
	if c.Outcome != OutcomeOpen {
		return nil, refuse(WrongState, "ceremony %v is closed: %s", id, c.Outcome)
	}
	return c, nil
}

// requireLiveCeremony is like [txn.requireOpenCeremony], but also requires the ceremony to be
// approved and unexpired.
func (t *txn) requireLiveCeremony(id CeremonyID) (*Ceremony, *Error) {
	c, err := t.requireOpenCeremony(id)
	if err != nil {
		return nil, err
	}
	if c.Approved == 0 {
		return nil, refuse(WrongState, "ceremony %v is not approved yet", id).WithCause(cause.CeremonyUnapproved, id)
	}
	if t.now > c.Expires {
		return nil, refuse(Expired, "ceremony %v has expired", id)
	}
	return c, nil
}
