package fsm

import (
	"slices"
	"strconv"

	"github.com/keycustodian/keycustodian/dkek"
)

// Outcome says how a ceremony ended.
type Outcome string

const (
	OutcomeOpen     Outcome = ""         // not ended yet
	OutcomeSuccess  Outcome = "success"  // proven by the state's own conditions
	OutcomeUnproven Outcome = "unproven" // a reshare that all holders have and that a drill may still prove
	OutcomeFailed   Outcome = "failed"
	OutcomeLost     Outcome = "lost" // a recipient restarted and lost its key
	OutcomeDenied   Outcome = "denied"
	OutcomeExpired  Outcome = "expired"
	OutcomeVoid     Outcome = "void" // ended by a recovery, other operators, a later sharing or the removal of a member
)

// Ceremony is a recorded, signed, approved act. Its change key is the ID, 16
// bytes.
type Ceremony struct {
	ID        CeremonyID   `cbor:"1,keyasint"`
	Kind      CeremonyKind `cbor:"2,keyasint"`
	Open      []byte       `cbor:"3,keyasint"` // exact bytes, see ParseCeremonyRequest
	Hash      dkek.Hash    `cbor:"4,keyasint"` // HashCeremonyRequest of Open
	Signature []byte       `cbor:"5,keyasint"` // the opener's
	Opener    dkek.NodeID  `cbor:"6,keyasint"`
	Opened    uint64       `cbor:"7,keyasint"` // log index
	Time      int64        `cbor:"8,keyasint"` // of the opening, Unix milliseconds
	Expires   int64        `cbor:"9,keyasint"`
	Approvals []Approval   `cbor:"10,keyasint,omitempty"`
	// Approved is the log index from which releases are legal; 0: not approved yet.
	Approved uint64 `cbor:"11,keyasint,omitempty"`
	// Cited says that it was approved as the successor of a provision, without approvals.
	Cited    bool            `cbor:"12,keyasint,omitempty"`
	Denials  []Approval      `cbor:"13,keyasint,omitempty"` // domain DomainDeny
	Releases []ReleaseRecord `cbor:"14,keyasint,omitempty"`
	Reports  []Signed        `cbor:"15,keyasint,omitempty"` // [ReportStatement]s
	Outcome  Outcome         `cbor:"16,keyasint,omitempty"`
	Detail   string          `cbor:"17,keyasint,omitempty"`
	Closed   uint64          `cbor:"18,keyasint,omitempty"` // log index
	ClosedAt int64           `cbor:"19,keyasint,omitempty"`
	// Recipients are the nodes that receive; Holders are the nodes that give.
	Recipients []dkek.NodeID `cbor:"20,keyasint,omitempty"`
	Holders    []dkek.NodeID `cbor:"21,keyasint,omitempty"`
	Files      []Signed      `cbor:"22,keyasint,omitempty"` // [FileStatement]s
	Dealings   []Signed      `cbor:"23,keyasint,omitempty"` // of an escrow: [DealingStatement]s
	Used       []dkek.Hash   `cbor:"24,keyasint,omitempty"` // of a key use: [UseInput.Sum] of each input so far
	// Objections are the reasons of the Denials, in their order. Those at the end may be left out. Since version 8.
	Objections []string `cbor:"26,keyasint,omitempty"`
}

func (*Ceremony) table() Table           { return TableCeremonies }
func (c *Ceremony) primaryKey() string   { return string(c.ID[:]) }
func (c *Ceremony) secondaryKey() string { return uint64Key(c.Opened) }

func (c *Ceremony) dependsOnNode(id dkek.NodeID) bool {
	return c.Opener == id && !c.Kind.spec().outlivesOpener ||
		slices.Contains(c.Recipients, id) || slices.Contains(c.Holders, id)
}

// Live tells whether releases are legal at this log time.
func (c *Ceremony) Live(now int64) bool {
	return c.Outcome == OutcomeOpen && c.Approved != 0 && now <= c.Expires
}

// isEvictable tells whether the row may be removed. A ceremony that an operator signed,
// or that cites a provision, stays until it has expired, so that it is not opened again
// or cited twice. Others may go earlier, since any member can open any number.
func (c *Ceremony) isEvictable(now int64) bool {
	signed := c.Cited || len(c.Approvals) > 0 || len(c.Denials) > 0
	return c.Outcome != OutcomeOpen && (!signed || c.Expires < now)
}

func (t *txn) listOpenCeremonies() []*Ceremony { return slices.Collect(t.OpenCeremonies()) }

// CeremonyOpen opens a ceremony: the exact bytes of an [Open] and the opener's
// signature, domain [DomainOpen].
type CeremonyOpen struct {
	Open      []byte `cbor:"1,keyasint"`
	Signature []byte `cbor:"2,keyasint"`
}

func (*CeremonyOpen) Kind() Kind { return KindCeremonyOpen }

// CeremonyApprove adds the approval of an operator, or of a client that the key's rule names.
type CeremonyApprove struct {
	Ceremony CeremonyID `cbor:"1,keyasint"`
	Approval Approval   `cbor:"2,keyasint"`
}

func (*CeremonyApprove) Kind() Kind { return KindCeremonyApprove }

func (b *CeremonyApprove) apply(t *txn) (Value, *Error) {
	c, err := t.requireOpenCeremony(b.Ceremony)
	if err != nil {
		return Value{}, err
	}
	if t.now > c.Expires {
		return Value{}, refuse(Expired, "ceremony %v has expired", c.ID)
	}
	set := t.cluster().Operators
	operator, err := t.requireSigner(c, b.Approval.Operator)
	if err != nil {
		return Value{}, err
	}
	if hasSigner(c.Approvals, b.Approval.Operator) {
		return Value{}, nil
	}
	if c.deniedBy(b.Approval.Operator) {
		return Value{}, refuse(WrongState, "%s has denied ceremony %v: to approve the same, open it again", operator.Name, c.ID)
	}
	if err := verifyMessage(operator.Public, DomainApproval, c.Open, t.supportedSignature(b.Approval)); err != nil {
		return Value{}, err
	}
	o, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return Value{}, err
	}
	if err := t.checkApproverEligible(o, operator); err != nil {
		return Value{}, err
	}
	next := *c
	next.Approvals = append(slices.Clone(c.Approvals), b.Approval)
	if next.Approved == 0 && o.countMissingApprovals(set, t.RuleOf(o), next.Approvals) == 0 {
		next.Approved = t.logIndex
	}
	t.putRow(&next)
	t.auditCeremony("ceremony approve", c, operator.Name,
		newAttrs("approved_by", t.formatSigners(next.Approvals)...).with("approved", strconv.FormatBool(next.Approved != 0)))
	if enact := c.Kind.spec().enact; next.Approved != 0 && enact != nil {
		return Value{}, enact(t, o, &next)
	}
	return Value{}, nil
}

// enactOperatorChange puts an approved proposal in force. It voids ceremonies that were opened
// under the former operators.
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

// checkOperatorsNotMembers refuses operators whose key is a member's key.
func (t *txn) checkOperatorsNotMembers(operators []Operator) *Error {
	for _, o := range operators {
		if m, ok := t.MemberByFingerprint(o.Fingerprint()); ok {
			return refuse(Exists, "member %s has operator %s's key", m.Name, o.Name)
		}
	}
	return nil
}

// removeOperatorKeyClients removes clients that have an operator's key. What operators
// signed takes precedence over a client's row, for which one member's word is enough.
func (t *txn) removeOperatorKeyClients(operators []Operator) {
	for _, o := range operators {
		if c, ok := t.Client(o.Fingerprint()); ok {
			t.removeClient(c, "its key is operator "+o.Name+"'s")
		}
	}
}

// requireOpenCeremony returns a ceremony, which must exist and be open. The proposing node
// must be a member.
func (t *txn) requireOpenCeremony(id CeremonyID) (*Ceremony, *Error) {
	if _, err := t.requireProposer(); err != nil {
		return nil, err
	}
	c, ok := t.Ceremony(id)
	if !ok {
		return nil, refuse(NotFound, "no ceremony %v", id)
	}
	if c.Outcome != OutcomeOpen {
		return nil, refuse(WrongState, "ceremony %v is closed: %s", id, c.Outcome)
	}
	return c, nil
}

// requireLiveCeremony returns a ceremony in which shares may move now.
func (t *txn) requireLiveCeremony(id CeremonyID) (*Ceremony, *Error) {
	c, err := t.requireOpenCeremony(id)
	if err != nil {
		return nil, err
	}
	if c.Approved == 0 {
		return nil, refuse(WrongState, "ceremony %v is not approved", id)
	}
	if t.now > c.Expires {
		return nil, refuse(Expired, "ceremony %v has expired", id)
	}
	return c, nil
}
