package fsm

import (
	"encoding/hex"
	"slices"
	"strconv"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// auditCeremony appends a record whose target is a ceremony. It says what the ceremony is about.
func (t *txn) auditCeremony(action string, c *Ceremony, detail string, more ...auditAttrs) {
	t.audit(action, c.ID.String(), detail, t.ceremonyAttrs(c.Open), slices.Concat(more...))
}

// ceremonyAttrs say what an Open asks for, who asked, and why.
func (t *txn) ceremonyAttrs(open []byte) auditAttrs {
	if t.clusterVersion() < auditAttrsSince {
		return nil
	}
	o, err := parseCeremonyRequest(open)
	if err != nil {
		return nil
	}
	f := newAttrs("ceremony", o.Ceremony.String()).with("ceremony_kind", o.Kind.String()).with(subject.Asker, t.formatRequester(o)).with(subject.Key, o.KeyName())
	f = append(f, o.workload().auditAttrs(subject.Asker)...)
	if describe := o.Kind.spec().auditAttrs; describe != nil {
		f = append(f, describe(t, o)...)
	}
	return f.with("reason", o.Reason)
}

func (t *txn) keyExportAttrs(o *CeremonyRequest) auditAttrs {
	return newAttrs("version", formatInt(o.Export.N)).with("to", t.formatIdentity(o.Export.To))
}

func (t *txn) rewrapAttrs(o *CeremonyRequest) auditAttrs {
	return newAttrs("writer", t.formatNode(o.Rewrap.Writer)).with("former_kcv", o.Rewrap.Former.KCV.String()).
		with("host_has_dkek", "true")
}

// rekeyAttrs say whether a reshare generates a new DKEK or retires the former one.
func (*txn) rekeyAttrs(o *CeremonyRequest) auditAttrs {
	switch {
	case o.Plan.IsRekey():
		return newAttrs("new_dkek", "true").with("former_kcv", o.Source.KCV.String())
	case o.Retire != dkek.KCV{}:
		return newAttrs("retires", "true").with("former_kcv", o.Retire.String())
	}
	return nil
}

func (t *txn) operatorChangeAttrs(o *CeremonyRequest) auditAttrs {
	added, removed, settings := t.diffProposal(o)
	return append(newAttrs("operator_added", formatOperators(added)...).with("operator_removed", formatOperators(removed)...), settings...)
}

// formatRequester names who asked for a ceremony, according to the member that opened it.
func (t *txn) formatRequester(o *CeremonyRequest) string {
	if by, ok := o.boundRequester(); ok {
		return t.formatIdentity(by)
	}
	name := marker.Requester(o.Purpose)
	if ValidateName(name) != nil {
		return t.formatIdentity(o.Opener.Fingerprint)
	}
	for _, operator := range t.operatorSetRecordFor(o).Set.Operators {
		if operator.Name == name {
			return operator.formatIdentity()
		}
	}
	return name + ":"
}

// operatorSetRecordFor returns the operators and the policy under which a ceremony was opened.
func (t *txn) operatorSetRecordFor(o *CeremonyRequest) *OperatorSetRecord {
	if record, ok := getRow[*OperatorSetRecord](&t.View, TableGoverns, uint64Key(o.Govern.Number)); ok {
		return record
	}
	return &OperatorSetRecord{}
}

func (u *KeyUse) auditAttrs() auditAttrs {
	f := newAttrs("use", string(u.Action)).with("version", valueIf(u.N != 0, formatInt(u.N))).
		with("versions", valueIf(u.N == 0 && u.Ranges == "", "1-"+formatInt(u.Newest))+string(u.Ranges)).
		with("count", valueIf(u.Count != 0, formatInt(u.Count))).with("wait_ms", valueIf(u.After != 0, formatInt(u.After)))
	if u.Action.Verb() != Manage {
		f = f.with("key_fingerprint", u.Material.String())
	}
	return append(f, u.Input.auditAttrs()...)
}

func (i *UseInput) auditAttrs() auditAttrs {
	if i == nil {
		return nil
	}
	return newAttrs("digest", hex.EncodeToString(i.Digest)).with("digest_hash", i.Hash).with("scheme", i.Scheme).with("additional", hex.EncodeToString(i.Additional))
}

func (t *txn) permitAttrs(p *Permit) auditAttrs {
	f := newAttrs("change", p.String())
	switch {
	case p.Client != nil:
		return slices.Concat(f.with("client", p.Client.Name), p.Client.auditAttrs(), p.Before.auditAttrs().withFormerPrefix())
	case p.Token != nil:
		return f.with("token", p.Token.Name).with("lifetime_s", formatInt(p.Token.Seconds))
	case p.Delete != nil:
		return append(f.with(subject.Key, p.Delete.Name), p.Delete.auditAttrs()...)
	case p.Remove != nil:
		return f.with("member", t.formatNode(p.Remove.Node))
	}
	d := p.Device
	return f.with("member", t.formatNode(d.Node)).with("device_kind", d.Kind).with("serial", d.Serial).with("slot", valueIf(d.Act == ActDelete, formatInt(int64(d.Slot))))
}

func (r *ClientPermissions) auditAttrs() auditAttrs {
	if r == nil {
		return nil
	}
	return append(newAttrs("valid_for_ms", valueIf(r.ValidFor != 0, formatInt(r.ValidFor))), r.toClient().auditAttrs()...)
}

// diffProposal compares a proposal with what was in force. A setting that changes is there twice: with its
// new value, and under former_NAME.
func (t *txn) diffProposal(o *CeremonyRequest) (added, removed []Operator, settings auditAttrs) {
	former, next := t.operatorSetRecordFor(o), o.Proposal
	without := func(list, others []Operator) []Operator {
		return slices.DeleteFunc(slices.Clone(list), func(x Operator) bool {
			return slices.ContainsFunc(others, func(y Operator) bool { return x.Name == y.Name && slices.Equal(x.Public, y.Public) })
		})
	}
	was := former.Policy.auditAttrs().with("approvals", formatInt(former.Set.Approvals))
	for i, is := range next.Policy.auditAttrs().with("approvals", formatInt(next.Approvals)) {
		if is != was[i] {
			settings = settings.with(is.Name, is.Value).with("former_"+is.Name, was[i].Value)
		}
	}
	if next.EndsRebuild {
		settings = settings.with("rebuilding", "false").with("former_rebuilding", "true")
	}
	if is := next.Policy.RequireAudit; is != former.Policy.RequireAudit {
		settings = settings.with("require_audit", strconv.FormatBool(is)).
			with("former_require_audit", strconv.FormatBool(!is))
	}
	return without(next.Operators, former.Set.Operators), without(former.Set.Operators, next.Operators), settings
}

// auditOperatorChange gives each change that an approved proposal makes a record of its own, on which an alert can be set.
func (t *txn) auditOperatorChange(open []byte, approvals []Approval) {
	o, err := parseCeremonyRequest(open)
	if err != nil || t.clusterVersion() < auditAttrsSince {
		return
	}
	why := newAttrs("ceremony", o.Ceremony.String()).with(subject.Asker, t.formatRequester(o)).with("approved_by", t.formatSigners(approvals)...).with("reason", o.Reason)
	added, removed, settings := t.diffProposal(o)
	for _, operator := range removed {
		t.audit("operator remove", operator.Name, "", newAttrs("fingerprint", operator.Fingerprint().String()), why)
	}
	for _, operator := range added {
		t.audit("operator add", operator.Name, "", newAttrs("fingerprint", operator.Fingerprint().String()), why)
	}
	if len(settings) > 0 {
		t.audit("policy change", t.cluster().Name, "", settings, why)
	}
}

// ceremonyOpenAttrs say whom a new ceremony waits for and how long, and where its shares will go.
func (t *txn) ceremonyOpenAttrs(c *Ceremony, o *CeremonyRequest) auditAttrs {
	if t.clusterVersion() < auditAttrsSince {
		return nil
	}
	set := t.cluster().Operators
	f := newAttrs("expires", formatUnixMilli(o.Expires)).with("approvals_needed", formatInt(t.Needed(c, o, set)))
	signers := withRuleClients(set, t.RuleOf(o)).Operators
	for i, signer := range signers {
		if !signer.keyIsIn(signers[:i]) && t.Awaits(c, signer.Fingerprint()) {
			f = f.with("can_approve", signer.formatIdentity())
		}
	}
	f = f.with("recipient", t.formatNodes(c.Recipients...)...).with("writer", t.formatNodes(o.Quorum...)...)
	switch {
	case o.Plan != nil:
		f = f.with("epoch", formatInt(o.Plan.Epoch)).with("threshold", formatInt(o.Plan.Threshold)).with("from_files", valueIf(len(o.Files) > 0, "true"))
	case o.Successor != nil:
		f = f.with("next_holder", t.formatHolders(o.Successor.Holders)...).with("threshold", formatInt(o.Successor.Threshold))
	case o.Escrow != nil:
		f = f.with("threshold", formatInt(o.Escrow.Plan.Threshold))
		for _, p := range o.Escrow.People {
			f = f.with("person", p.Name+":"+p.Recipient)
		}
	}
	if o.Cites != nil {
		f = f.with("approved_in", o.Cites.Ceremony.String())
	}
	// A marker shows only in the reason, since the records of released commands must not change.
	return f.with("accept_outage", valueIf(o.AcceptOutage, "true")).with("allow_collection", valueIf(o.AllowCollection, "true"))
}
