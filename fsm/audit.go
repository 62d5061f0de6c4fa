package fsm

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"iter"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// An AuditRecord is an entry in the cluster's audit log, to which one accepted command may append
// several. Each record contains the hash of its predecessor, so that a modified or missing record can
// be detected (see [VerifyAuditChain]).
//
// The replicated state retains the newest [MaxAuditRecords] records, and each node archives older
// ones itself. The row key is Seq, as 8 big-endian bytes.
type AuditRecord struct {
	Seq    uint64 `cbor:"1,keyasint"` // sequence number, starting at 1 and without gaps
	Index  uint64 `cbor:"2,keyasint"` // index of the command in the Raft log
	Time   int64  `cbor:"3,keyasint"` // log time, in Unix milliseconds
	Actor  Actor  `cbor:"4,keyasint"` // the requester, and the node that proposed the command
	Action string `cbor:"5,keyasint"` // what was done, such as "key create"
	Target string `cbor:"6,keyasint"` // what it was done to, such as the name of a key

	// Detail is a human-readable text. From command version 8 on, the text is followed by
	// attributes of the form name=value, each preceded by a tab.
	Detail string `cbor:"7,keyasint,omitempty"`

	// Previous is the Hash of the preceding record, or zero in the first record.
	Previous dkek.Hash `cbor:"8,keyasint"`

	// Hash is the result of [AuditRecord.Digest].
	Hash dkek.Hash `cbor:"9,keyasint"`
}

func (*AuditRecord) table() Table         { return TableAudit }
func (r *AuditRecord) primaryKey() string { return uint64Key(r.Seq) }

// Digest computes the value that r.Hash must have: the SHA-256 of "keycustodian v1 audit", a zero
// byte, and the CBOR encoding of the record with Hash set to zero.
func (r AuditRecord) Digest() dkek.Hash {
	r.Hash = dkek.Hash{}
	encoder, _ := cborModes() // the second result is the decoder
	buffer := bytes.NewBuffer(make([]byte, 0, 512))
	buffer.WriteString("keycustodian v1 audit\x00")
	if err := encoder.MarshalToBuffer(&r, buffer); err != nil {
		return dkek.Hash{} // unreachable: no field of a record can fail to encode
	}
	return sha256.Sum256(buffer.Bytes())
}

// auditAttrsSince is the first command version in which audit records have attributes.
const auditAttrsSince = 8

// audit appends a record of the current command, the one that t is applying, to the audit log. For example:
//
//	t.audit("member remove", m.Name, reason, m.auditAttrs().with("reason", reason))
//
// detail is a human-readable text of at most about [MaxReasonLen] bytes. It is part of the
// replicated state, so its wording must not change once it has been released. attrLists should
// contain enough attributes for the record to be understood on its own; audit adds those that
// identify the actor and the proposing node. Callers can pass user input as is, because audit
// replaces control characters in detail and in the attribute values.
//
// Attributes that do not fit into the record follow in continuation records, which have the action
// "audit more". Below [auditAttrsSince], the attributes are omitted.
//
// Use [txn.auditCeremony] for a record about a ceremony. Every new action must be documented in
// docs/reference/audit-records.md.
func (t *txn) audit(action, target, detail string, attrLists ...auditAttrs) {
	detail = sanitiseText(detail)
	if t.clusterVersion() < auditAttrsSince {
		t.appendAuditRecord(action, target, detail)
		return
	}

	// Divide the attributes into two lists. The list common names the actor, the key and, in a record
	// about a ceremony, whoever requested that ceremony. It is repeated in each continuation record, so
	// that a search for one of those names finds the continuations too. The list rest is written once.
	//
	// Package subject defines the names of attributes and their encoding.
	name, role := t.identify(t.command.Actor.Who) // the actor requested the command; Who is its fingerprint
	common := newAttrs(subject.ActorName, name)
	rest := make(auditAttrs, 0, 8).
		with("actor_role", role).
		with(subject.NodeName, t.nodeName(t.command.Actor.Node))
	// If the actor is a login, add actor_subject and actor_workload, which identify the calling program.
	rest = append(rest, t.command.Workload.auditAttrs("actor")...)
	for _, attrs := range attrLists {
		for _, attr := range attrs {
			attr.Value = sanitiseText(attr.Value)
			if attr.Name == subject.Key || attr.Name == subject.Requester {
				common = append(common, attr)
			} else {
				rest = append(rest, attr)
			}
		}
	}
	t.appendWithContinuations(action, target, detail, common, rest)
}

// appendWithContinuations appends an audit record, followed by as many continuation records as are needed
// to hold the attributes in rest. Every one of these records has the attributes in common.
func (t *txn) appendWithContinuations(action, target, detail string, common, rest auditAttrs) {
	packed, rest := packAuditDetail(detail, common, rest, 0 /* minOthers */)
	t.appendAuditRecord(action, target, packed)

	// Each continuation record refers to the record that was just appended, by its sequence number (now
	// in t.nextMeta.AuditSeq) and its action. The action is written with dots, as in "key.create".
	if len(rest) > 0 {
		common = common.
			with(subject.Continues, formatInt(t.nextMeta.AuditSeq)).
			with(subject.ContinuedAction, strings.ReplaceAll(action, " ", "."))
	}
	// Each continuation takes at least one attribute, whatever its size, so that the loop terminates.
	for len(rest) > 0 {
		packed, rest = packAuditDetail("" /* text */, common, rest, 1 /* minOthers */)
		t.appendAuditRecord("audit more", target, packed)
	}
}

// packAuditDetail builds the Detail of one audit record from text, all common attributes, and as
// many of the others as fit, but at least minOthers of them. It returns the detail and the
// attributes that are left over. If any are, the detail ends with an attribute "more" that gives
// their number.
//
// A detail fits if it is within [MaxAuditDetailLen] as stored, and within [MaxAuditDetailJSONLen]
// when it is encoded as JSON.
func packAuditDetail(text string, common, others auditAttrs, minOthers int) (string, auditAttrs) {
	// Reserve space for the attribute "more". Its leading tab is counted twice, because it takes two
	// bytes in JSON.
	const reserved = len("\t\tmore=100000")

	detail := append(make([]byte, 0, 256), text...)
	for _, attr := range common {
		detail = subject.Append(detail, attr)
	}
	jsonLen := subject.JSONSizeBound(detail) // an upper bound on the length after JSON escaping
	for i, attr := range others {
		extended := subject.Append(detail, attr)
		jsonLen += subject.JSONSizeBound(extended[len(detail):])
		fits := len(extended)+reserved <= MaxAuditDetailLen && jsonLen+reserved <= MaxAuditDetailJSONLen
		if !fits && i >= minOthers {
			leftOver := others[i:]
			detail = subject.Append(detail, subject.Attr{Name: "more", Value: formatInt(len(leftOver))})
			return string(detail), leftOver
		}
		detail = extended
	}
	return string(detail), nil
}

// appendAuditRecord appends a single record to the hash chain. If the table is full, it evicts the
// oldest record.
//
// The end of the chain is tracked in t.nextMeta, the metadata of the state that this transaction
// produces. Its fields AuditSeq and AuditHead are the sequence number and hash of the latest record.
func (t *txn) appendAuditRecord(action, target, detail string) {
	record := &AuditRecord{
		Seq:      t.nextMeta.AuditSeq + 1,
		Index:    t.logIndex,
		Time:     t.now,
		Actor:    t.command.Actor,
		Action:   action,
		Target:   target,
		Detail:   detail,
		Previous: t.nextMeta.AuditHead,
	}
	record.Hash = record.Digest()
	t.nextMeta.AuditSeq, t.nextMeta.AuditHead = record.Seq, record.Hash
	t.putRow(record)
	t.trimTable(TableAudit, byPrimaryKey, MaxAuditRecords, nil /* any row may be removed */)
}

// VerifyAuditChain verifies that records are consecutive and form an unbroken hash chain. previous
// is the hash of the record that precedes the first one, or zero at the start of the audit log.
//
// It returns the hash of the last valid record, or previous if there is none. If the chain is
// broken, the error names the first invalid record.
func VerifyAuditChain(previous dkek.Hash, records iter.Seq[*AuditRecord]) (dkek.Hash, error) {
	var lastSeq uint64 // 0 before the first record
	for r := range records {
		switch {
		case lastSeq != 0 && r.Seq != lastSeq+1:
			return previous, fmt.Errorf("fsm: audit: records are missing or out of order: "+
				"record %d follows record %d, so the audit log cannot be verified from there on", r.Seq, lastSeq)
		case r.Previous != previous:
			return previous, fmt.Errorf("fsm: audit: the hash chain is broken: record %d does not link to "+
				"the previous record; the audit log may be corrupt or tampered with", r.Seq)
		case r.Digest() != r.Hash:
			return previous, fmt.Errorf("fsm: audit: record %d was changed: its hash does not match; "+
				"the audit log is corrupt or was tampered with", r.Seq)
		}
		lastSeq, previous = r.Seq, r.Hash
	}
	return previous, nil
}

// Nodes send their audit records to external destinations, called sinks. If the cluster's policy
// has [Policy.RequireAudit], each node must mark at least one sink as required in its configuration.
// A node that does not do so refuses key operations and audited changes. It still accepts the commands
// that [IsProtective] lists, and those that only turn the setting off ([OnlyEndsRequireAudit]).
//
// Sinks are local settings, so each node enforces this for itself. The replicated state stores
// RequireAudit, and ensures that a [Proposal], the content of a ceremony that changes the operators or
// the policy, cannot turn the setting off unnoticed.

// requireAuditSince is the first command version that has [Policy.RequireAudit].
const requireAuditSince = 13

// RequiresAudit reports whether [Policy.RequireAudit] is set in the current policy.
func (v *View) RequiresAudit() bool { return v.clusterRow != nil && v.clusterRow.Policy.RequireAudit }

// hasRequireAuditField reports whether the proposal sets a field that was introduced in command
// version [requireAuditSince]. It returns false if p is nil.
func (p *Proposal) hasRequireAuditField() bool {
	return p != nil && (p.Policy.RequireAudit || p.EndsRequireAudit)
}

// checkEndsRequireAudit checks that a proposal sets EndsRequireAudit if and only if it turns
// required auditing off.
//
// A proposal contains the entire new policy. Without this check, a program that predates the setting
// would turn it off by omitting it, and an approver's older program would not display that change.
func (t *txn) checkEndsRequireAudit(p *Proposal) *Error {
	if turnsOff := t.RequiresAudit() && !p.Policy.RequireAudit; turnsOff != p.EndsRequireAudit {
		return refuse(BadRequest,
			"malformed ceremony request: "+
				"EndsRequireAudit must be set if and only if the change turns required auditing off")
	}
	return nil
}

// OnlyEndsRequireAudit reports whether body opens or approves a ceremony that turns
// [Policy.RequireAudit] off and changes nothing else.
//
// Nodes must propose such a command regardless of the state of their audit sinks. Otherwise a
// cluster in which no node has a working sink could never turn the setting off.
func OnlyEndsRequireAudit(v *View, body Body) bool {
	if !v.RequiresAudit() {
		return false
	}

	var encodedReq []byte // remains nil, and fails to parse, for any other command
	switch b := body.(type) {
	case *CeremonyOpen:
		encodedReq = b.Open
	case *CeremonyApprove:
		if c, ok := v.Ceremony(b.Ceremony); ok {
			encodedReq = c.Open
		}
	}
	req, err := parseCeremonyRequest(encodedReq)
	if err != nil || req.Proposal == nil {
		return false
	}

	// The proposal must equal the current operators and policy, apart from this one setting.
	wantPolicy := v.clusterRow.Policy
	wantPolicy.RequireAudit = false
	return !req.Proposal.Changes(v.clusterRow.Operators, wantPolicy)
}
