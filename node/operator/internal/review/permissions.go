package review

// This file explains changes of the operators and the policy, and permits. A permit is the operators' approval of
// one change under dual control, the setting that prevents a single operator from granting access.

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// These warnings describe risky changes of the operators or the policy.
const (
	AllMustApproveWarning = "all operators must approve from then on: if one of them loses their key, " +
		"no ceremony and no restore can ever be approved again"
	DualControlOffWarning = "it turns dual control off: " +
		"one operator can then add clients and nodes, and destroy a key at once"
	RequireAuditOffWarning = "it turns required auditing off: " +
		"a node without a required audit sink can then use keys without a record"
	EndRebuildWarning = "it ends the rebuild, so keys can be used. Unless nodectl cluster setup --from does this, " +
		"nobody has compared them with the backup: one may be missing, or have another name and no rule"
)

// FetcherAccessText tells approvers what a client with [fsm.RoleFetcher] can read.
const FetcherAccessText = "every backup: all wrapped keys with their names, and the clients, rules, members and " +
	"audit records. Anyone who also has the DKEK can unwrap those keys"

// explainProposal shows how the operators and the policy would change.
func (x *explainer) explainProposal(ctx context.Context) {
	set, p := x.operators, x.request.Proposal
	x.row("approvals needed", fmt.Sprintf("%d, now %d", p.Approvals, set.Approvals))
	next := fsm.OperatorSet{Operators: p.Operators}
	for _, operator := range p.Operators {
		text := operator.Name + " " + operator.Fingerprint().String()
		if _, there := set.Find(operator.Fingerprint()); there {
			x.detail("stays", text)
		} else {
			x.row("+ comes", text)
		}
	}
	for _, operator := range set.Operators {
		if _, there := next.Find(operator.Fingerprint()); !there {
			x.row("- goes", operator.Name+" "+operator.Fingerprint().String())
		}
	}
	x.row("policy from then on", describe.Policy(apiform.Policy(p.Policy)))
	if p.EndsRebuild {
		x.warn(EndRebuildWarning)
	}
	if p.EndsRequireAudit {
		x.warn(RequireAuditOffWarning)
	}
	if p.EndsDualControl {
		x.warn(DualControlOffWarning)
	}
	for _, warning := range ReturningOperatorWarnings(ctx, x.session, set, next) {
		x.warnUnverified(warning)
	}
	for _, warning := range describe.OperatorChangeWarnings(ctx, x.session.Client, set, p.Operators) {
		x.warnUnverified(warning)
	}
	removed := describe.RemovedOperators(set, x.request)
	for _, row := range describe.OperatorRemovalEffects(ctx, x.session.Client, removed) {
		x.unverified(row[0], row[1]+" (the node's word)")
	}
}

// ReturningOperatorWarnings returns a warning for each key that is in next but not in set, and has the name of a
// removed operator. Those names come from a node and are unverified. If the query fails, there are no warnings.
func ReturningOperatorWarnings(ctx context.Context, s *session.Session, set, next fsm.OperatorSet) (warnings []string) {
	d, _ := s.Client.DKEKStatus(s.WithTrace(ctx)) // a warning must not make the review fail
	for _, o := range next.Operators {
		if _, stays := set.Find(o.Fingerprint()); !stays && slices.Contains(d.FormerOperators, o.Name) {
			warnings = append(warnings, "an operator key of "+o.Name+" was removed: check that this is a new key")
		}
	}
	return warnings
}

// explainPermit shows the change that an approval permits under dual control, and to whom.
func (x *explainer) explainPermit(ctx context.Context) {
	p := x.request.Permit
	if p.Delete != nil {
		x.explainUse(p.Delete, x.session.Trust.LookupCaller(ctx, p.Delete.By.String()))
		return
	}
	x.row("asked for by", x.requester.String())
	x.markLastIf(LineUnknownKey, x.requester.Role == "")
	x.row("permits", "to "+p.String()+", once")
	switch {
	case p.Client != nil:
		x.explainPermissions(p.Client, p.Before)
		if p.Before == nil && describe.FetchRemovedClients(ctx, x.session.Client)[p.Client.Fingerprint.String()] {
			x.warnUnverified(ReaddedClientWarning(p.Client.Name, api.ClientAuth(p.Client.Auth)))
		}
	case p.Token != nil:
		lifetime := (time.Duration(p.Token.Seconds) * time.Second).Round(time.Minute)
		x.row("token", cmp.Or(p.Token.Name, "without a name")+", works for "+words.Duration(lifetime))
		x.row("what it allows", "whoever has it adds one node, which has a vote and can use every key without a rule")
	case p.Remove != nil:
		x.row("member", x.session.NodeName(p.Remove.Node))
		x.row("what is lost", "its share: it may then be impossible to put the DKEK together, "+
			"and to fill any device again")
	case p.Device != nil:
		x.row("device",
			fmt.Sprintf("%s %s of node %s", p.Device.Kind, p.Device.Serial, x.session.NodeName(p.Device.Node)))
		if p.Device.Act == fsm.ActDelete {
			x.row("what is lost", "whatever is quarantined in that slot, which may be the last copy of a key: "+
				"see nodectl device quarantine")
		}
		x.explainErasedObjects(ctx)
	}
}

// explainErasedObjects names the objects that a permitted deletion or wipe erases. The permit contains only a slot,
// so the names come from the device's node.
func (x *explainer) explainErasedObjects(ctx context.Context) {
	p := x.request.Permit.Device
	d, err := x.session.Client.DeviceInfo(ctx, api.DeviceQuery{Node: p.Node.String()})
	switch {
	case err != nil || d.Serial != p.Serial:
		x.unverified("objects", "unknown: the node does not report the content of this device now")
	case p.Act == fsm.ActDelete:
		x.unverified("object", describe.ObjectInSlot(d, p.Slot)+" (as the node reports)")
	default:
		if len(d.Aside) > 0 {
			x.unverified("quarantined objects", describe.QuarantinedObjects(d)+" (as the node reports); "+
				"the node refuses the wipe while the cluster has no copy of them")
		}
		if len(d.Copies) > 0 {
			x.unverified("objects of other programs", describe.ForeignCopies(d)+" (as the node reports)")
		}
	}
}

// ReaddedClientWarning returns the warning about a new client whose key, token or login was removed earlier.
func ReaddedClientWarning(name string, auth api.ClientAuth) string {
	return fmt.Sprintf("client %s REVIVES A REMOVED %s: whoever has that %s gets access again",
		name, strings.ToUpper(string(cmp.Or(auth, "key"))), cmp.Or(auth, "key"))
}

// explainPermissions shows a client's new permissions, and the previous value of each one that changes. before is
// nil for a new client.
func (x *explainer) explainPermissions(after, before *fsm.ClientPermissions) {
	for _, row := range []struct {
		name string
		text func(*fsm.ClientPermissions) string
	}{
		{"client", func(r *fsm.ClientPermissions) string { return r.Name }},
		{"its fingerprint", func(r *fsm.ClientPermissions) string { return r.Fingerprint.String() }},
		{"role", func(r *fsm.ClientPermissions) string { return string(r.Role) }},
		{"prefixes", func(r *fsm.ClientPermissions) string {
			return wire.JoinFunc(r.Prefixes, func(prefix string) string { return cmp.Or(prefix, "EVERY KEY") })
		}},
		{"verbs", func(r *fsm.ClientPermissions) string { return r.Verbs.String() }},
		{"limits", func(r *fsm.ClientPermissions) string {
			return wire.JoinFunc(r.Limits, func(l fsm.UseLimit) string { return wire.FormatLimit(apiform.Limit(l)) })
		}},
	} {
		x.row(row.name, cmp.Or(row.text(after), "none"))
		if before != nil && row.text(before) != row.text(after) {
			x.detail("until now", cmp.Or(row.text(before), "none"))
		}
	}
	if after.Role == fsm.RoleFetcher {
		x.row("can read", FetcherAccessText)
	}
	expiryChanges := (before != nil && before.Ends != after.Ends) || after.ValidFor != 0
	if expiryChanges || after.Ends != 0 || after.Auth != fsm.AuthKey {
		x.row("ends", expiryText(after))
	}
	if expiryChanges && before != nil {
		x.detail("until now", expiryText(before))
	}
	x.explainAuth(after)
	if before != nil {
		for _, row := range describe.LoginChange((*api.LoginBinding)(before.Login), (*api.LoginBinding)(after.Login)) {
			x.row(row[0], row[1])
		}
	}
}

// expiryText describes when a client's permissions expire.
func expiryText(r *fsm.ClientPermissions) string {
	switch {
	case r.ValidFor != 0:
		return words.Duration(time.Duration(r.ValidFor)*time.Millisecond) + " after the change is made"
	case r.Ends != 0:
		return time.UnixMilli(r.Ends).UTC().Format(time.RFC3339)
	}
	return "NEVER"
}

// explainAuth shows who can act as a client that authenticates with a token or a login instead of a key.
func (x *explainer) explainAuth(r *fsm.ClientPermissions) {
	switch r.Auth {
	case fsm.AuthToken:
		x.row("auth", "a token: whoever has seen it has these rights, including its maker and each node it is sent to")
	case fsm.AuthLogin:
		x.row("auth", "a login: whoever has a JWT that meets these terms has these rights, and so has the issuer")
		for _, row := range describe.Login((*api.LoginBinding)(r.Login)) {
			x.add(Line{Label: row[0], Text: row[1], Warning: row[0] == describe.WarningLabel})
		}
		for _, warning := range describe.LoginWarnings((*api.LoginBinding)(r.Login)) {
			x.warn(warning)
		}
	}
}
