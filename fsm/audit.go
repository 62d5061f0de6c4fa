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

// AuditRecord is one accepted change. Records are chained by hash. The newest [MaxAuditRecords] are
// in the state; each node keeps older ones itself. Its change key is Seq, 8 bytes big endian.
type AuditRecord struct {
	Seq    uint64 `cbor:"1,keyasint"` // from 1, without gaps
	Index  uint64 `cbor:"2,keyasint"` // in the log
	Time   int64  `cbor:"3,keyasint"` // the log's, Unix milliseconds
	Actor  Actor  `cbor:"4,keyasint"`
	Action string `cbor:"5,keyasint"`           // "key create"
	Target string `cbor:"6,keyasint"`           // what it was done to
	Detail string `cbor:"7,keyasint,omitempty"` // a text, and since version 8 a tab before each fact
	// Previous is the Hash of the record before; zero in the first.
	Previous dkek.Hash `cbor:"8,keyasint"`
	// Hash is SHA-256 over "keycustodian v1 audit", 0 and the CBOR of this
	// record with a zero Hash.
	Hash dkek.Hash `cbor:"9,keyasint"`
}

func (*AuditRecord) table() Table         { return TableAudit }
func (r *AuditRecord) primaryKey() string { return uint64Key(r.Seq) }

// Digest computes what Hash must be.
func (r AuditRecord) Digest() dkek.Hash {
	r.Hash = dkek.Hash{}
	enc, _ := cborModes()
	buffer := bytes.NewBuffer(make([]byte, 0, 512))
	buffer.WriteString("keycustodian v1 audit\x00")
	if err := enc.MarshalToBuffer(&r, buffer); err != nil {
		return dkek.Hash{} // none of its fields can fail to encode
	}
	return sha256.Sum256(buffer.Bytes())
}

// auditAttrsSince is the first command version whose audit records have facts.
const auditAttrsSince = 8

// audit appends an audit record. detail is a text for people, of at most about MaxReasonLen bytes; a released one
// stays as it is. about is the subject, with which the record can be understood by itself. The names of actor and
// node are added to it:
//
//	t.audit("client add", name, text, client.facts(), fact("reason", reason).and("made_by", t.person(who)))
//
// Give users' text as it is. Facts for which the record has no room follow in further records. For a
// record about a ceremony, call auditCeremony. A new action needs a row in docs/reference/audit-records.md.
func (t *txn) audit(action, target, detail string, about ...auditAttrs) {
	detail = sanitiseText(detail)
	if t.clusterVersion() < auditAttrsSince {
		t.appendAuditRecord(action, target, detail)
		return
	}
	// The first facts are in every part, so that a search for an actor or a key finds all of them.
	name, role := t.identify(t.command.Actor.Who)
	first := newAttrs(subject.ActorName, name)
	rest := make(auditAttrs, 0, 8).with("actor_role", role).with(subject.NodeName, t.nodeName(t.command.Actor.Node))
	rest = append(rest, t.command.Workload.auditAttrs("actor")...)
	for _, list := range about {
		for _, f := range list {
			if f.Value = sanitiseText(f.Value); f.Name == subject.Key || f.Name == subject.Asker {
				first = append(first, f)
			} else {
				rest = append(rest, f)
			}
		}
	}
	part, rest := packAuditDetail(detail, first, rest, 0)
	t.appendAuditRecord(action, target, part)
	if len(rest) > 0 {
		first = first.with(subject.Continues, formatInt(t.nextMeta.AuditSeq)).with(subject.Action, strings.ReplaceAll(action, " ", "."))
	}
	for len(rest) > 0 {
		part, rest = packAuditDetail("", first, rest, 1)
		t.appendAuditRecord("audit more", target, part)
	}
}

// packAuditDetail returns a detail with the first facts and as many of the others as fit, but no fewer than least. It
// also returns those that are left. If there are any, the detail ends with their number.
func packAuditDetail(text string, first, others auditAttrs, least int) (string, auditAttrs) {
	const spare = len("\t\tmore=100000")
	detail := append(make([]byte, 0, 256), text...)
	for _, f := range first {
		detail = subject.Append(detail, f)
	}
	size := subject.Size(detail)
	for i, f := range others {
		longer := subject.Append(detail, f)
		size += subject.Size(longer[len(detail):])
		if i >= least && (len(longer)+spare > MaxAuditDetailLen || size+spare > MaxAuditDetailJSONLen) {
			return string(subject.Append(detail, subject.Fact{Name: "more", Value: formatInt(len(others) - i)})), others[i:]
		}
		detail = longer
	}
	return string(detail), nil
}

func (t *txn) appendAuditRecord(action, target, detail string) {
	r := &AuditRecord{
		Seq: t.nextMeta.AuditSeq + 1, Index: t.logIndex, Time: t.now, Actor: t.command.Actor,
		Action: action, Target: target, Detail: detail, Previous: t.nextMeta.AuditHead,
	}
	r.Hash = r.Digest()
	t.nextMeta.AuditSeq, t.nextMeta.AuditHead = r.Seq, r.Hash
	t.putRow(r)
	t.trimTable(TableAudit, byPrimaryKey, MaxAuditRecords, nil)
}

// VerifyAuditChain checks a run of consecutive records. previous is the hash of the record
// before the first one. It returns the hash of the last record. Where the chain is
// broken, the error names the record.
func VerifyAuditChain(previous dkek.Hash, records iter.Seq[*AuditRecord]) (dkek.Hash, error) {
	var seq uint64
	for r := range records {
		switch {
		case seq != 0 && r.Seq != seq+1:
			return previous, fmt.Errorf("fsm: audit: record %d follows record %d", r.Seq, seq)
		case r.Previous != previous:
			return previous, fmt.Errorf("fsm: audit: record %d does not continue the chain", r.Seq)
		case r.Digest() != r.Hash:
			return previous, fmt.Errorf("fsm: audit: record %d was changed", r.Seq)
		}
		seq, previous = r.Seq, r.Hash
	}
	return previous, nil
}
