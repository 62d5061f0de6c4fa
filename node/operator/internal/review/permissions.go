package review

// This file explains changes of the operators and the policy, and permits. A permit is the operators' approval of
// one change under dual control, the setting that prevents a single operator from granting access.
//
// Each explain method appends lines to the review that an approver reads before signing. A line is "unverified" if
// a node reported it, instead of its being derived from the request. Package describe returns {label, text} pairs.

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// These warnings describe risky changes of the operators or the policy.
const (
	AllMustApproveWarning = "all operators must approve after this change: if one of them loses their key, " +
		"no ceremony and no restore can ever be approved again"
	DualControlOffWarning = "this change turns dual control off: " +
		"one operator can then add clients and nodes, and destroy a key immediately"
	RequireAuditOffWarning = "this change turns required auditing off: " +
		"a node without a required audit sink can then use keys without an audit record"
	EndRebuildWarning = "this change ends the rebuild, so keys can be used. First compare the keys with the " +
		"backup, because a key may be missing, or have a different name and no approval rule"
)

// FetcherAccessText tells approvers what a client with [fsm.RoleFetcher] can read.
const FetcherAccessText = "every backup: all wrapped keys with their names, and the clients, rules, members and " +
	"audit records. Anyone who also has the DKEK can unwrap those keys"

// explainProposal shows how the operators and the policy would change.
func (x *explainer) explainProposal(ctx context.Context) {
	current, proposal := x.operators, x.request.Proposal
	x.addRow("approvals needed", fmt.Sprintf("%d (currently %d)", proposal.Approvals, current.Approvals))
	next := fsm.OperatorSet{Operators: proposal.Operators}
	for _, operator := range proposal.Operators {
		text := operator.Name + " " + operator.Fingerprint().String()
		if _, stays := current.Find(operator.Fingerprint()); stays {
			x.addDetail("stays", text)
		} else {
			x.addRowWithCode(LineAdded, "+ added", text)
		}
	}
	for _, operator := range current.Operators {
		if _, stays := next.Find(operator.Fingerprint()); !stays {
			x.addRowWithCode(LineRemoved, "- removed", operator.Name+" "+operator.Fingerprint().String())
		}
	}
	x.addRow("new policy", describe.Policy(apiform.Policy(proposal.Policy)))
	if proposal.EndsRebuild {
		x.warn(EndRebuildWarning)
	}
	if proposal.EndsRequireAudit {
		x.warn(RequireAuditOffWarning)
	}
	if proposal.EndsDualControl {
		x.warn(DualControlOffWarning)
	}
	for _, warning := range ReturningOperatorWarnings(ctx, x.session, current, next) {
		x.warnUnverified(warning)
	}
	for _, warning := range describe.OperatorChangeWarnings(ctx, x.session.Client, current, proposal.Operators) {
		x.warnUnverified(warning)
	}
	removed := describe.RemovedOperators(current, x.request)
	for _, row := range describe.OperatorRemovalEffects(ctx, x.session.Client, removed) {
		x.addUnverified(row[0], row[1]+" (as the node reports)")
	}
}

// ReturningOperatorWarnings returns a warning for each key that is in next but not in current, and has the name of a
// removed operator. Those names come from a node and are unverified. If the query fails, there are no warnings.
func ReturningOperatorWarnings(
	ctx context.Context, s *session.Session, current, next fsm.OperatorSet,
) (warnings []string) {
	status, _ := s.Client.DKEKStatus(s.WithTrace(ctx)) // a warning must not make the review fail
	for _, o := range next.Operators {
		if _, stays := current.Find(o.Fingerprint()); !stays && slices.Contains(status.FormerOperators, o.Name) {
			warnings = append(warnings, "an operator key of "+o.Name+" was removed: check that this is a new key, "+
				"by confirming its fingerprint with "+o.Name)
		}
	}
	return warnings
}

// explainPermit shows the change that an approval permits under dual control, and to whom.
func (x *explainer) explainPermit(ctx context.Context) {
	permit := x.request.Permit
	if permit.Delete != nil {
		// The permit describes a key's deletion as a key operation.
		x.explainUse(permit.Delete, x.session.Trust.LookupCaller(ctx, permit.Delete.By.String()))
		if !permit.FullWait {
			x.addRow("waiting period", "shorter than the policy's")
		}
		return
	}
	code := ""
	if permit.Client != nil { // the summary repeats these two lines, and the client's own lines are many
		code = LineRoutine
	}
	x.addRowWithCode(code, "requested by", x.requester.String())
	x.setLastCodeIf(LineUnknownKey, isUnknownCaller(x.requester)) // tags that line for programs that read the review
	x.addRowWithCode(code, "permits", "to "+permit.String()+", once")
	switch {
	case permit.Client != nil:
		x.explainPermissions(permit.Client, permit.Before)
		if permit.Before == nil { // a new client
			wasRemoved := describe.FetchRemovedClients(ctx, x.session.Client)
			if wasRemoved[permit.Client.Fingerprint.String()] {
				x.warnUnverified(ReaddedClientWarning(permit.Client.Name, api.ClientAuth(permit.Client.Auth)))
			}
		}
	case permit.Token != nil: // the creation of a join token
		lifetime := (time.Duration(permit.Token.Seconds) * time.Second).Round(time.Minute)
		x.addRow("token", cmp.Or(permit.Token.Name, "without a name")+", valid for "+words.Duration(lifetime))
		x.addRow("what it allows",
			"anyone with the token can add one node, which can vote and use every key that has no approval rule")
	case permit.Remove != nil: // the removal of a member, even if too few shares of the DKEK remain
		x.addRow("member", x.session.NodeName(permit.Remove.Node))
		x.addRow("what is lost", "the member's share: it may then be impossible to reconstruct the DKEK, "+
			"or to provision any device again")
		x.addRow("what it allows", "the removal even if the member has a key's last working device, "+
			"or the last copy of a quarantined key")
	case permit.Import != nil: // the import of a version into an existing key
		x.addRow("key", permit.Import.Name)
		x.addRow(fmt.Sprintf("version %d", permit.Import.Version), "identified as "+permit.Import.Source.String())
		x.addRow("what it allows", "a key from outside this cluster becomes that version, and protects new data if it "+
			"is the newest. Whoever has a copy can use it without approvals, for example in the cluster that it came from")
	case permit.Rotate != nil:
		if every := permit.Rotate.Every; every != 0 {
			interval := words.Duration(time.Duration(every) * time.Millisecond)
			x.addRow("schedule", "every "+interval+", without further approvals")
		}
		x.addRow("what it allows", "a new version becomes the default for all requests, which cannot be undone")
		if workload := permit.Rotate.Workload; !workload.IsZero() {
			x.addRow("only for workload", workloadText(workload))
		}
	case permit.Device != nil: // a wipe, or the deletion of a quarantined object (one unknown to the cluster)
		device := permit.Device
		x.addRow("device", fmt.Sprintf("%s %s of node %s", device.Kind, device.Serial, x.session.NodeName(device.Node)))
		if device.Act == fsm.ActDelete {
			x.addRow("what is lost", "whatever is quarantined in that slot, which may be the last copy of a key: "+
				hints.For(cause.SlotMayBeLastCopy))
		}
		x.explainErasedObjects(ctx)
	}
}

// explainErasedObjects names the objects that a permitted deletion or wipe erases. The permit contains only a slot,
// so the names come from the device's node.
func (x *explainer) explainErasedObjects(ctx context.Context) {
	permit := x.request.Permit.Device
	info, err := x.session.Client.DeviceInfo(ctx, api.DeviceQuery{Node: permit.Node.String()})
	switch {
	case err != nil || info.Serial != permit.Serial:
		x.addUnverified("objects", "unknown: the node does not report the content of this device now")
	case permit.Act == fsm.ActDelete:
		x.addUnverified("object", describe.ObjectInSlot(info, permit.Slot)+" (as the node reports)")
	default: // a wipe of the whole device
		if len(info.Aside) > 0 {
			x.addUnverified("quarantined objects", describe.QuarantinedObjects(info)+" (as the node reports); "+
				"the node refuses the wipe while the cluster has no copy of them")
		}
		if len(info.Copies) > 0 {
			x.addUnverified("objects of other programs", describe.ForeignCopies(info)+" (as the node reports)")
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
	fields := []struct {
		name      string
		separator string // between the entries of a list; empty for a single value
		entries   func(*fsm.ClientPermissions) []string
	}{
		{"client", "", func(p *fsm.ClientPermissions) []string { return []string{p.Name} }},
		{"fingerprint", "", func(p *fsm.ClientPermissions) []string { return []string{p.Fingerprint.String()} }},
		{"role", "", func(p *fsm.ClientPermissions) []string { return []string{string(p.Role)} }},
		{"prefixes", "; ", func(p *fsm.ClientPermissions) (texts []string) {
			for _, prefix := range p.Prefixes {
				texts = append(texts, cmp.Or(prefix, "EVERY KEY"))
			}
			return texts
		}},
		{"verbs", ",", func(p *fsm.ClientPermissions) []string { return p.Verbs.Names() }},
		{"limits", "; ", func(p *fsm.ClientPermissions) (texts []string) {
			for _, limit := range p.Limits {
				texts = append(texts, wire.FormatLimit(apiform.Limit(limit)))
			}
			return texts
		}},
	}
	for _, field := range fields {
		entries := field.entries(after)
		x.addRow(field.name, cmp.Or(strings.Join(entries, field.separator), "none"))
		if before == nil || slices.Equal(field.entries(before), entries) {
			continue
		}
		x.addDetail("currently", cmp.Or(strings.Join(field.entries(before), field.separator), "none"))
		if field.separator != "" {
			x.addChanges(field.entries(before), entries)
		}
	}
	if after.Role == fsm.RoleFetcher {
		x.addRow("can read", FetcherAccessText)
	}
	x.explainExpiry(after, before)
	x.explainAuth(after)
	if before != nil {
		for _, row := range describe.LoginChange((*api.LoginBinding)(before.Login), (*api.LoginBinding)(after.Login)) {
			x.addRow(row[0], row[1])
		}
	}
}

// explainExpiry shows when a client expires. Ends is an absolute expiry. ValidFor counts from the time at which the
// change is applied, so it always sets a new expiry. If the client has no expiry before or after, the line is shown
// only for a token or a login.
func (x *explainer) explainExpiry(after, before *fsm.ClientPermissions) {
	expiryChanges := (before != nil && before.Ends != after.Ends) || after.ValidFor != 0
	if expiryChanges || after.Ends != 0 || after.Auth != fsm.AuthKey {
		x.addRow("expires", expiryText(after))
	}
	if expiryChanges && before != nil {
		x.addDetail("currently", expiryText(before))
	}
}

// expiryText describes when a client's permissions expire.
func expiryText(p *fsm.ClientPermissions) string {
	switch {
	case p.ValidFor != 0:
		return words.Duration(time.Duration(p.ValidFor)*time.Millisecond) + " after the change is made"
	case p.Ends != 0:
		return time.UnixMilli(p.Ends).UTC().Format(time.RFC3339)
	}
	return "NEVER"
}

// explainAuth shows who can act as a client that authenticates with a token or a login instead of a key.
func (x *explainer) explainAuth(p *fsm.ClientPermissions) {
	switch p.Auth {
	case fsm.AuthToken:
		x.addRow("auth",
			"a token: anyone who sees it has these permissions, including its creator and each node it is sent to")
	case fsm.AuthLogin:
		x.addRow("auth", "a login: anyone with a matching JWT has these permissions, and so does the JWT issuer")
		for _, row := range describe.Login((*api.LoginBinding)(p.Login)) {
			x.add(Line{Label: row[0], Text: row[1], Warning: row[0] == describe.WarningLabel})
		}
		for _, warning := range describe.LoginWarnings((*api.LoginBinding)(p.Login)) {
			x.warn(warning)
		}
	}
}
