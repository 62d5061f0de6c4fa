package fsm

import (
	"encoding/hex"
	"slices"
	"strconv"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// This file describes ceremonies in the audit log. Since command version [auditAttrsSince], the record
// of each step of a ceremony repeats the main points of its [CeremonyRequest] as name=value attributes,
// so that the record can be understood on its own. [txn.ceremonyAttrs] builds the attributes that all
// ceremonies have. For those of the ceremony's kind, it calls a function such as [txn.keyExportAttrs].
//
// The method "with" appends an attribute, unless its value is "". Optional attributes therefore use
// valueIf, which returns "" if its condition is false.
//
// The attributes are part of the replicated state, so their names, values and order must not change
// (see [auditAttrs]). docs/reference/audit-records.md lists them.

// auditCeremony appends an audit record whose target is the ceremony c. The record has the
// attributes that describe the ceremony's encoded request, c.Open, followed by extra.
func (t *txn) auditCeremony(action string, c *Ceremony, detail string, extra ...auditAttrs) {
	t.audit(action, c.ID.String(), detail, t.ceremonyAttrs(c.Open), slices.Concat(extra...))
}

// ceremonyAttrs describes an encoded ceremony request: what is requested, by whom, and why. It
// returns nil if the request is malformed or the command version has no attributes.
func (t *txn) ceremonyAttrs(encodedReq []byte) auditAttrs {
	if t.clusterVersion() < auditAttrsSince {
		return nil
	}
	req, err := parseCeremonyRequest(encodedReq)
	if err != nil {
		return nil
	}

	attrs := newAttrs("ceremony", req.Ceremony.String()).
		with("ceremony_kind", req.Kind.String()).
		with(subject.Requester, t.formatRequester(req)).
		with(subject.Key, req.KeyName())
	// If several programs share the requester's login, the request may name the one that made it.
	attrs = append(attrs, req.workload().auditAttrs(subject.Requester)...)
	if kindAttrs := req.Kind.spec().auditAttrs; kindAttrs != nil {
		attrs = append(attrs, kindAttrs(t, req)...)
	}
	return attrs.with("reason", req.Reason)
}

// keyExportAttrs describes a key export: the key version, and who may fetch it.
func (t *txn) keyExportAttrs(req *CeremonyRequest) auditAttrs {
	return newAttrs("version", formatInt(req.Export.N)).with("to", t.formatIdentity(req.Export.To))
}

// rewrapAttrs describes a rewrap, which wraps the keys under the new DKEK after a rekey. A rewrap
// reconstructs both DKEKs in a host's memory, which the attribute host_has_dkek points out. Its
// writer is the node that commits the new wrapped keys.
func (t *txn) rewrapAttrs(req *CeremonyRequest) auditAttrs {
	return newAttrs("writer", t.formatNode(req.Rewrap.Writer)).
		with("former_kcv", req.Rewrap.Former.KCV.String()).
		with("host_has_dkek", "true")
}

// rekeyAttrs describes a reshare that generates a new DKEK or retires the former one. It returns nil
// for an ordinary reshare.
func (*txn) rekeyAttrs(req *CeremonyRequest) auditAttrs {
	switch {
	case req.Plan.IsRekey():
		return newAttrs("new_dkek", "true").with("former_kcv", req.Source.KCV.String())
	case req.Retire != dkek.KCV{}:
		return newAttrs("retires", "true").with("former_kcv", req.Retire.String())
	}
	return nil
}

// operatorChangeAttrs describes a proposed change of the operators or the cluster's policy.
func (t *txn) operatorChangeAttrs(req *CeremonyRequest) auditAttrs {
	added, removed, settings := t.diffProposal(req)
	attrs := newAttrs("operator_added", formatOperators(added)...).with("operator_removed", formatOperators(removed)...)
	return append(attrs, settings...)
}

// formatRequester returns the requester of a ceremony as NAME:FINGERPRINT. The requester is not
// verified: the result is what the member that opened the ceremony put into the request.
func (t *txn) formatRequester(req *CeremonyRequest) string {
	// Some kinds of request, such as a key export, have a field for the requester's fingerprint.
	if requester, ok := req.boundRequester(); ok {
		return t.formatIdentity(requester)
	}

	// Other requests can name an operator in their purpose, as in "asked for by alice". If there is
	// no such name, the member that opened the ceremony counts as the requester.
	name := marker.ParseRequester(req.Purpose)
	if ValidateName(name) != nil {
		return t.formatIdentity(req.Opener.Fingerprint)
	}
	for _, operator := range t.operatorSetRecordFor(req).Set.Operators {
		if operator.Name == name {
			return operator.formatIdentity()
		}
	}
	return name + ":" // no operator has this name, so the fingerprint is left empty
}

// operatorSetRecordFor returns the operators and the policy that were current when a ceremony was
// opened. The request refers to them in req.Govern, and TableGoverns holds their history. If the state
// has no such record, the result is an empty one.
func (t *txn) operatorSetRecordFor(req *CeremonyRequest) *OperatorSetRecord {
	if record, ok := getRow[*OperatorSetRecord](&t.View, TableGoverns, uint64Key(req.Govern.Number)); ok {
		return record
	}
	return &OperatorSetRecord{}
}

// auditAttrs describes the key operation for which approval is requested.
func (u *KeyUse) auditAttrs() auditAttrs {
	// The request names a single version (u.N), ranges of versions, or neither, which means all.
	versions := string(u.Ranges)
	if u.N == 0 && u.Ranges == "" {
		versions = "1-" + formatInt(u.Newest)
	}
	attrs := newAttrs("use", string(u.Action)).
		with("version", valueIf(u.N != 0, formatInt(u.N))).
		with("versions", versions).
		with("count", valueIf(u.Count != 0, formatInt(u.Count))).
		with("wait_ms", valueIf(u.After != 0, formatInt(u.After))) // the waiting period of a deletion
	// A request to enable or delete versions (the verb Manage) has no fingerprint of key material.
	if u.Action.Verb() != Manage {
		attrs = attrs.with("key_fingerprint", u.Material.String())
	}
	return append(attrs, u.Input.auditAttrs()...)
}

// auditAttrs describes the input of a key operation. It returns nil if i is nil.
func (i *UseInput) auditAttrs() auditAttrs {
	if i == nil {
		return nil
	}
	return newAttrs("digest", hex.EncodeToString(i.Digest)).
		with("digest_hash", i.Hash).
		with("scheme", i.Scheme).
		with("additional", hex.EncodeToString(i.Additional))
}

// permitAttrs describes a change that requires approval under dual control. p must be valid, which
// means that exactly one of Client, Token, Delete, Remove, Import and Device is set.
func (t *txn) permitAttrs(p *Permit) auditAttrs {
	attrs := newAttrs("change", p.String())
	switch {
	case p.Client != nil:
		return slices.Concat(
			attrs.with("client", p.Client.Name),
			p.Client.auditAttrs(),
			p.Before.auditAttrs().withFormerPrefix(), // the client's permissions before the change, if any
		)
	case p.Token != nil: // a join token
		return attrs.with("token", p.Token.Name).with("lifetime_s", formatInt(p.Token.Seconds))
	case p.Delete != nil: // the deletion of a key
		return append(attrs.with(subject.Key, p.Delete.Name), p.Delete.auditAttrs()...)
	case p.Remove != nil: // the removal of a member
		return attrs.with("member", t.formatNode(p.Remove.Node))
	case p.Import != nil: // the attributes of every ceremony about a key already name that key
		return attrs.with("versions", formatInt(p.Import.Version)).with("source", p.Import.Source.String())
	case p.Rotate != nil:
		return attrs.with("every_ms", valueIf(p.Rotate.Every != 0, formatInt(p.Rotate.Every)))
	}
	device := p.Device // wiping a device, or deleting a quarantined object from it
	return attrs.with("member", t.formatNode(device.Node)).
		with("device_kind", device.Kind).
		with("serial", device.Serial).
		with("slot", valueIf(device.Act == ActDelete, formatInt(int64(device.Slot))))
}

// auditAttrs describes the client in a [Permit]. It returns nil if the receiver is nil.
func (r *ClientPermissions) auditAttrs() auditAttrs {
	if r == nil {
		return nil
	}
	attrs := newAttrs("valid_for_ms", valueIf(r.ValidFor != 0, formatInt(r.ValidFor)))
	return append(attrs, r.toClient().auditAttrs()...)
}

// diffProposal compares the proposal in req with the operators and the policy under which the
// ceremony was opened. An operator whose name or key changes is both removed and added. Each
// changed setting yields two attributes: NAME with the new value, and former_NAME with the old one.
func (t *txn) diffProposal(req *CeremonyRequest) (added, removed []Operator, settings auditAttrs) {
	old, proposal := t.operatorSetRecordFor(req), req.Proposal
	added = subtractOperators(proposal.Operators, old.Set.Operators)
	removed = subtractOperators(old.Set.Operators, proposal.Operators)

	// Both lists have the same attribute names in the same order, so they can be compared by index.
	oldAttrs := old.Policy.auditAttrs().with("approvals", formatInt(old.Set.Approvals))
	proposedAttrs := proposal.Policy.auditAttrs().with("approvals", formatInt(proposal.Approvals))
	for i, attr := range proposedAttrs {
		if attr != oldAttrs[i] {
			settings = settings.with(attr.Name, attr.Value).with("former_"+attr.Name, oldAttrs[i].Value)
		}
	}

	// Policy.auditAttrs does not include the following two settings.
	if proposal.EndsRebuild {
		settings = settings.with("rebuilding", "false").with("former_rebuilding", "true")
	}
	if requireAudit := proposal.Policy.RequireAudit; requireAudit != old.Policy.RequireAudit {
		settings = settings.with("require_audit", strconv.FormatBool(requireAudit)).
			with("former_require_audit", strconv.FormatBool(!requireAudit))
	}
	return added, removed, settings
}

// subtractOperators returns the operators in list that do not occur in others with the same name and
// key.
func subtractOperators(list, others []Operator) []Operator {
	return slices.DeleteFunc(slices.Clone(list), func(a Operator) bool {
		return slices.ContainsFunc(others, func(b Operator) bool {
			return a.Name == b.Name && slices.Equal(a.Public, b.Public)
		})
	})
}

// auditOperatorChange records an approved change of the operators or the policy. It appends one
// record for each removed or added operator, and one for all changed settings, so that monitoring
// can alert on each of these actions. It does nothing below [auditAttrsSince].
func (t *txn) auditOperatorChange(encodedReq []byte, approvals []Approval) {
	req, err := parseCeremonyRequest(encodedReq)
	if err != nil || t.clusterVersion() < auditAttrsSince {
		return
	}
	common := newAttrs("ceremony", req.Ceremony.String()).
		with(subject.Requester, t.formatRequester(req)).
		with("approved_by", t.formatSigners(approvals)...).
		with("reason", req.Reason)

	added, removed, settings := t.diffProposal(req)
	for _, operator := range removed {
		t.audit("operator remove", operator.Name, "", newAttrs("fingerprint", operator.Fingerprint().String()), common)
	}
	for _, operator := range added {
		t.audit("operator add", operator.Name, "", newAttrs("fingerprint", operator.Fingerprint().String()), common)
	}
	if len(settings) > 0 {
		t.audit("policy change", t.cluster().Name, "", settings, common)
	}
}

// ceremonyOpenAttrs returns the additional attributes for the record of a newly opened ceremony:
// when it expires, who can approve it, and who will receive shares.
func (t *txn) ceremonyOpenAttrs(c *Ceremony, req *CeremonyRequest) auditAttrs {
	if t.clusterVersion() < auditAttrsSince {
		return nil
	}
	operators := t.cluster().Operators
	attrs := newAttrs("expires", formatUnixMilli(req.Expires)).
		with("approvals_needed", formatInt(t.Needed(c, req, operators)))

	// The possible approvers are the operators and, in a ceremony about a key, the clients that the key's
	// approval rule names. A signer who occurs in both groups is listed once. Awaits selects the signers
	// whose approval would count.
	signers := withRuleClients(operators, t.RuleOf(req)).Operators
	for i, signer := range signers {
		if !signer.keyIsIn(signers[:i]) && t.Awaits(c, signer.Fingerprint()) {
			attrs = attrs.with("can_approve", signer.formatIdentity())
		}
	}

	attrs = attrs.with("recipient", t.formatNodes(c.Recipients...)...).
		with("writer", t.formatNodes(req.Quorum...)...) // the holders that write the files of a DKEK export
	switch {
	case req.Plan != nil: // only the creation of the DKEK and a reshare have this dealing plan
		attrs = attrs.with("epoch", formatInt(req.Plan.Epoch)).
			with("threshold", formatInt(req.Plan.Threshold)).
			with("from_files", valueIf(len(req.Files) > 0, "true"))
	case req.Successor != nil: // a provision whose approvals also cover the reshare that follows it
		attrs = attrs.with("next_holder", t.formatHolders(req.Successor.Holders)...).
			with("threshold", formatInt(req.Successor.Threshold))
	case req.Escrow != nil: // an escrow, which deals shares to people
		attrs = attrs.with("threshold", formatInt(req.Escrow.Plan.Threshold))
		for _, person := range req.Escrow.People {
			attrs = attrs.with("person", person.Name+":"+person.Recipient)
		}
	}
	if req.Cites != nil { // a reshare that was approved as part of its parent ceremony, a provision
		attrs = attrs.with("approved_in", req.Cites.Ceremony.String())
	}

	// AcceptOutage lets keys become unavailable during a rekey. AllowCollection lets operators download the
	// files of an escrow. A request of format 1 can have a marker in its reason instead of a field. Stored logs
	// must produce the same records when they are replayed, so the attributes depend on the fields alone.
	return attrs.with("accept_outage", valueIf(req.AcceptOutage, "true")).
		with("allow_collection", valueIf(req.AllowCollection, "true")).
		with("not_lost", req.NotLost...).
		with("plan", req.Step.Plan).
		with("step", valueIf(req.Step.Number != 0, formatInt(req.Step.Number)))
}
