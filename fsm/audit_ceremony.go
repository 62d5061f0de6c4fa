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
func (t *txn) auditCeremony(action string, c *Ceremony, detail string, more ...facts) {
	t.audit(action, c.ID.String(), detail, t.ceremonyFacts(c.Open), slices.Concat(more...))
}

// ceremonyFacts say what an Open asks for, who asked, and why.
func (t *txn) ceremonyFacts(open []byte) facts {
	if t.version() < factsSince {
		return nil
	}
	o, err := parseOpen(open)
	if err != nil {
		return nil
	}
	f := fact("ceremony", o.Ceremony.String()).and("ceremony_kind", o.Kind.String()).and(subject.Asker, t.askedBy(o)).and(subject.Key, o.KeyName())
	f = append(f, o.workload().facts(subject.Asker)...)
	if describe := o.Kind.row().facts; describe != nil {
		f = append(f, describe(t, o)...)
	}
	return f.and("reason", o.Reason)
}

func (t *txn) keyExportFacts(o *Open) facts {
	return fact("version", decimal(o.Export.N)).and("to", t.person(o.Export.To))
}

func (t *txn) rewrapFacts(o *Open) facts {
	return fact("writer", t.node(o.Rewrap.Writer)).and("former_kcv", o.Rewrap.Former.KCV.String()).
		and("host_has_dkek", "true")
}

// rekeyFacts say whether a reshare generates a new DKEK or retires the former one.
func (*txn) rekeyFacts(o *Open) facts {
	switch {
	case o.Plan.Fresh():
		return fact("new_dkek", "true").and("former_kcv", o.Source.KCV.String())
	case o.Retire != dkek.KCV{}:
		return fact("retires", "true").and("former_kcv", o.Retire.String())
	}
	return nil
}

func (t *txn) governFacts(o *Open) facts {
	added, removed, settings := t.proposalFacts(o)
	return append(fact("operator_added", people(added)...).and("operator_removed", people(removed)...), settings...)
}

// askedBy names who asked for a ceremony, according to the member that opened it.
func (t *txn) askedBy(o *Open) string {
	if by, ok := o.requester(); ok {
		return t.person(by)
	}
	name := marker.Requester(o.Purpose)
	if CheckName(name) != nil {
		return t.person(o.Opener.Fingerprint)
	}
	for _, operator := range t.governOf(o).Set.Operators {
		if operator.Name == name {
			return operator.person()
		}
	}
	return name + ":"
}

// governOf returns the operators and the policy under which a ceremony was opened.
func (t *txn) governOf(o *Open) *GovernRecord {
	if record, ok := get[*GovernRecord](&t.View, TableGoverns, number(o.Govern.Number)); ok {
		return record
	}
	return &GovernRecord{}
}

func (u *KeyUse) facts() facts {
	f := fact("use", string(u.Action)).and("version", when(u.N != 0, decimal(u.N))).
		and("versions", when(u.N == 0 && u.Ranges == "", "1-"+decimal(u.Newest))+string(u.Ranges)).
		and("count", when(u.Count != 0, decimal(u.Count))).and("wait_ms", when(u.After != 0, decimal(u.After)))
	if u.Action.Verb() != Manage {
		f = f.and("key_fingerprint", u.Material.String())
	}
	return append(f, u.Input.facts()...)
}

func (i *UseInput) facts() facts {
	if i == nil {
		return nil
	}
	return fact("digest", hex.EncodeToString(i.Digest)).and("digest_hash", i.Hash).and("scheme", i.Scheme).and("additional", hex.EncodeToString(i.Additional))
}

func (t *txn) permitFacts(p *Permit) facts {
	f := fact("change", p.String())
	switch {
	case p.Client != nil:
		return slices.Concat(f.and("client", p.Client.Name), p.Client.facts(), p.Before.facts().former())
	case p.Token != nil:
		return f.and("token", p.Token.Name).and("lifetime_s", decimal(p.Token.Seconds))
	case p.Delete != nil:
		return append(f.and(subject.Key, p.Delete.Name), p.Delete.facts()...)
	case p.Remove != nil:
		return f.and("member", t.node(p.Remove.Node))
	}
	d := p.Device
	return f.and("member", t.node(d.Node)).and("device_kind", d.Kind).and("serial", d.Serial).and("slot", when(d.Act == ActDelete, decimal(int64(d.Slot))))
}

func (r *ClientRights) facts() facts {
	if r == nil {
		return nil
	}
	return append(fact("valid_for_ms", when(r.ValidFor != 0, decimal(r.ValidFor))), r.client().facts()...)
}

// proposalFacts compares a proposal with what was in force. A setting that changes is there twice: with its
// new value, and under former_NAME.
func (t *txn) proposalFacts(o *Open) (added, removed []Operator, settings facts) {
	former, next := t.governOf(o), o.Proposal
	without := func(list, others []Operator) []Operator {
		return slices.DeleteFunc(slices.Clone(list), func(x Operator) bool {
			return slices.ContainsFunc(others, func(y Operator) bool { return x.Name == y.Name && slices.Equal(x.Public, y.Public) })
		})
	}
	was := former.Policy.facts().and("approvals", decimal(former.Set.Approvals))
	for i, is := range next.Policy.facts().and("approvals", decimal(next.Approvals)) {
		if is != was[i] {
			settings = settings.and(is.Name, is.Value).and("former_"+is.Name, was[i].Value)
		}
	}
	if next.EndsRebuild {
		settings = settings.and("rebuilding", "false").and("former_rebuilding", "true")
	}
	if is := next.Policy.RequireAudit; is != former.Policy.RequireAudit {
		settings = settings.and("require_audit", strconv.FormatBool(is)).
			and("former_require_audit", strconv.FormatBool(!is))
	}
	return without(next.Operators, former.Set.Operators), without(former.Set.Operators, next.Operators), settings
}

// auditGovern gives each change that an approved proposal makes a record of its own, on which an alert can be set.
func (t *txn) auditGovern(open []byte, approvals []Approval) {
	o, err := parseOpen(open)
	if err != nil || t.version() < factsSince {
		return
	}
	why := fact("ceremony", o.Ceremony.String()).and(subject.Asker, t.askedBy(o)).and("approved_by", t.signers(approvals)...).and("reason", o.Reason)
	added, removed, settings := t.proposalFacts(o)
	for _, operator := range removed {
		t.audit("operator remove", operator.Name, "", fact("fingerprint", operator.Fingerprint().String()), why)
	}
	for _, operator := range added {
		t.audit("operator add", operator.Name, "", fact("fingerprint", operator.Fingerprint().String()), why)
	}
	if len(settings) > 0 {
		t.audit("policy change", t.cluster().Name, "", settings, why)
	}
}

// openingFacts say whom a new ceremony waits for and how long, and where its shares will go.
func (t *txn) openingFacts(c *Ceremony, o *Open) facts {
	if t.version() < factsSince {
		return nil
	}
	set := t.cluster().Operators
	f := fact("expires", instant(o.Expires)).and("approvals_needed", decimal(t.Needed(c, o, set)))
	signers := withClients(set, t.RuleOf(o)).Operators
	for i, signer := range signers {
		if !signer.in(signers[:i]) && t.Awaits(c, signer.Fingerprint()) {
			f = f.and("can_approve", signer.person())
		}
	}
	f = f.and("recipient", t.nodes(c.Recipients...)...).and("writer", t.nodes(o.Quorum...)...)
	switch {
	case o.Plan != nil:
		f = f.and("epoch", decimal(o.Plan.Epoch)).and("threshold", decimal(o.Plan.Threshold)).and("from_files", when(len(o.Files) > 0, "true"))
	case o.Successor != nil:
		f = f.and("next_holder", t.holders(o.Successor.Holders)...).and("threshold", decimal(o.Successor.Threshold))
	case o.Escrow != nil:
		f = f.and("threshold", decimal(o.Escrow.Plan.Threshold))
		for _, p := range o.Escrow.People {
			f = f.and("person", p.Name+":"+p.Recipient)
		}
	}
	if o.Cites != nil {
		f = f.and("approved_in", o.Cites.Ceremony.String())
	}
	// A marker shows only in the reason, since the records of released commands must not change.
	return f.and("accept_outage", when(o.AcceptOutage, "true")).and("allow_collection", when(o.AllowCollection, "true"))
}
