package fsm

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// auditAttrs is an ordered list of the name=value attributes of an [AuditRecord]. A name can occur
// more than once. Lists are built by chaining, and passed to [txn.audit]:
//
//	newAttrs("serial", serial).with("reason", reason)
//
// Audit records are part of the replicated state, which every build must reproduce from the same
// Raft log. The names, order and formatting of attributes must therefore not change once their command
// version has been released. docs/reference/audit-records.md lists them.
type auditAttrs []subject.Attr

// newAttrs starts a list of attributes. The arguments are those of [auditAttrs.with].
func newAttrs(name string, values ...string) auditAttrs { return auditAttrs(nil).with(name, values...) }

// with appends an attribute with the given name for each non-empty value, and returns the extended
// list. A value must not be longer than [MaxReasonLen], so a list must be passed as separate values
// and not joined into one.
func (a auditAttrs) with(name string, values ...string) auditAttrs {
	for _, value := range values {
		if value != "" {
			a = append(a, subject.Attr{Name: name, Value: value})
		}
	}
	return a
}

// withFormerPrefix returns a copy of the list with "former_" before each name. The prefix marks the
// values from before a change.
func (a auditAttrs) withFormerPrefix() (prefixed auditAttrs) {
	for _, attr := range a {
		prefixed = prefixed.with("former_"+attr.Name, attr.Value)
	}
	return prefixed
}

func formatInt[N int | int64 | uint64](n N) string { return strconv.FormatInt(int64(n), 10) }

func formatUnixMilli(ms int64) string {
	return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z")
}

// valueIf returns value if condition is true. Otherwise it returns "", for which [auditAttrs.with]
// adds no attribute.
func valueIf(condition bool, value string) string {
	if condition {
		return value
	}
	return ""
}

// nameAndRole returns the name and the role of the operator, client or member with the given
// fingerprint, or empty strings if there is none. A member is also found by its previous node key.
func (v *View) nameAndRole(fingerprint dkek.Fingerprint) (name, role string) {
	if operator, ok := v.Operator(fingerprint); ok {
		return operator.Name, "operator"
	}
	if client, ok := v.Client(fingerprint); ok {
		return client.Name, string(client.Role)
	}
	for m := range v.Members() {
		isPreviousKey := m.Former == fingerprint && fingerprint != (dkek.Fingerprint{})
		if m.Fingerprint == fingerprint || isPreviousKey {
			return m.Name, "member"
		}
	}
	return "", ""
}

// identify is like [View.nameAndRole], but also finds an identity that the current command has
// removed. It searches the state from before the command first, and then the updated state.
func (t *txn) identify(fingerprint dkek.Fingerprint) (name, role string) {
	if name, role := t.before.nameAndRole(fingerprint); name != "" {
		return name, role
	}
	return t.nameAndRole(fingerprint)
}

// formatIdentity formats an operator, client or member as NAME:FINGERPRINT. NAME is empty if the
// fingerprint is unknown.
func (t *txn) formatIdentity(fingerprint dkek.Fingerprint) string {
	name, _ := t.identify(fingerprint)
	return name + ":" + fingerprint.String()
}

// formatIdentity formats the operator as NAME:FINGERPRINT.
func (o Operator) formatIdentity() string { return o.Name + ":" + o.Fingerprint().String() }

func formatOperators(operators []Operator) (list []string) {
	for _, operator := range operators {
		list = append(list, operator.formatIdentity())
	}
	return list
}

// formatSigners formats the signer of each approval as NAME:FINGERPRINT.
func (t *txn) formatSigners(approvals []Approval) (list []string) {
	for _, approval := range approvals {
		list = append(list, t.formatIdentity(approval.Operator))
	}
	return list
}

// nodeName returns the name of a current or removed member, or "" if the ID is unknown.
func (t *txn) nodeName(id dkek.NodeID) string {
	if m, ok := t.Member(id); ok {
		return m.Name
	}
	if removed, ok := t.Removed(id); ok {
		return removed.Name
	}
	return ""
}

// formatNode formats a current or removed member as NAME:ID.
func (t *txn) formatNode(id dkek.NodeID) string { return t.nodeName(id) + ":" + id.String() }

func (t *txn) formatNodes(ids ...dkek.NodeID) (list []string) {
	for _, id := range ids {
		list = append(list, t.formatNode(id))
	}
	return list
}

func (t *txn) formatHolders(holders []dkek.Holder) (list []string) {
	for _, holder := range holders {
		list = append(list, t.formatNode(holder.Node))
	}
	return list
}

func (m *Member) auditAttrs() auditAttrs {
	return newAttrs("member", m.Name+":"+m.ID.String()).
		with("fingerprint", m.Fingerprint.String()).
		with("address", m.Addr)
}

// auditAttrs identifies the device. It returns nil if d is nil.
func (d *Device) auditAttrs() auditAttrs {
	if d == nil {
		return nil
	}
	return newAttrs("device_kind", d.Kind).with("serial", d.Serial)
}

// auditAttrs identifies the join token and gives its expiry.
func (tok *Token) auditAttrs() auditAttrs {
	return newAttrs("fingerprint", tok.Fingerprint.String()).with("expires", formatUnixMilli(tok.Expires))
}

// permissionAttrs describes the client's verbs, its expiry ("ends") if it has one, and the prefixes
// of the key names that it may use.
func (c *Client) permissionAttrs() auditAttrs {
	attrs := newAttrs("verbs", c.Verbs.String()).with("ends", valueIf(c.Ends != 0, formatUnixMilli(c.Ends)))
	for _, prefix := range c.Prefixes {
		// Without the "*", the empty prefix, which allows all keys, would be omitted.
		attrs = attrs.with("prefix", prefix+"*")
	}
	return attrs
}

// auditAttrs describes the client's identity, how it authenticates ("auth"), and its permissions, login
// settings and usage limits.
func (c *Client) auditAttrs() auditAttrs {
	attrs := newAttrs("fingerprint", c.Fingerprint.String()).with("role", string(c.Role)).with("auth", string(c.Auth))
	attrs = append(attrs, c.permissionAttrs()...)
	attrs = append(attrs, c.Login.auditAttrs()...)
	for _, limit := range c.Limits {
		attrs = attrs.with("limit", limit.summary())
	}
	return attrs
}

func labelAttrs(labels []Label) (attrs auditAttrs) {
	for _, label := range labels {
		attrs = attrs.with("label", label.Key+"="+label.Value)
	}
	return attrs
}

// auditAttrs identifies the key material of one version of a key by its fingerprint, which for a key pair
// is the hash of the public key. Approvers see the same fingerprint in a request to use that version.
func (m *Material) auditAttrs() auditAttrs {
	return newAttrs("key_fingerprint", m.Fingerprint().String())
}

// keyAttrs describes a key's settings and labels. The attribute "copies" is omitted if the key follows
// the cluster's policy. "legacy" marks a key that may use weak algorithms, such as SHA-1. "only_for"
// lists the clients to which the key is restricted, if any.
func (t *txn) keyAttrs(key *Key) auditAttrs {
	attrs := append(newAttrs("usage", key.Usage.String()), key.Policy.auditAttrs()...).
		with("legacy", valueIf(key.Legacy, "true"))
	for _, client := range key.Policy.Clients {
		attrs = attrs.with("only_for", t.formatIdentity(client))
	}
	return append(attrs, labelAttrs(key.Labels)...)
}

// changedVersionAttrs lists the versions of key whose state the current command has changed, for example
// from enabled to disabled. There is one attribute for each range of consecutive version numbers, such
// as "1-3".
func (t *txn) changedVersionAttrs(key *Key) (attrs auditAttrs) {
	var changed []uint64
	for version := range t.Versions(key.ID) {
		if old, ok := t.before.Version(key.ID, version.N); ok && old.State != version.State {
			changed = append(changed, version.N)
		}
	}
	for versionRange := range strings.SplitSeq(string(FormatVersionRanges(changed)), ",") {
		attrs = attrs.with("versions", versionRange)
	}
	return attrs
}

// auditAttrs describes an approval rule: how many approvals it requires, from whom, and whether the
// requester's own approval is excluded.
func (r KeyRule) auditAttrs() auditAttrs {
	return newAttrs("rule_approvals", formatInt(r.Approvals)).
		with("rule_approver", formatOperators(r.Named())...). // the operators and clients that the rule names
		with("excludes_asker", valueIf(r.ExcludesAsker, "true"))
}

// auditAttrs describes the cluster's policy, except for Rebuilding and RequireAudit, which
// [txn.clusterAttrs] adds only if they are set.
//
// [txn.diffProposal] compares the attributes of two policies by index, so every policy must yield the
// same names in the same order. No value may therefore be empty, because [auditAttrs.with] would omit its
// attribute. Even an empty p.Legacy is formatted as "[]".
func (p Policy) auditAttrs() auditAttrs {
	return newAttrs("copies", formatInt(p.CopiesOrDefault())).
		with("stale_for_ms", formatInt(p.StaleTime().Milliseconds())).
		with("delete_wait_ms", formatInt(p.DeleteTime().Milliseconds())).
		with("threshold", formatInt(p.Threshold)).
		with("legacy_types", fmt.Sprintf("%s", p.Legacy)).
		with("dual_control", strconv.FormatBool(p.DualControl))
}

// clusterAttrs describes the whole cluster: its operators, members and policy. The description is
// recorded when the cluster is created, recovered or restored.
//
// Audit records have attributes only from command version [auditAttrsSince] on, so the log of a cluster
// that was created at a lower version starts without the description. It is therefore recorded again
// whenever the command version is raised.
func (t *txn) clusterAttrs() auditAttrs {
	cluster := t.cluster()
	attrs := newAttrs("command_version", formatInt(cluster.Version)).
		with("incarnation", formatInt(cluster.Incarnation)).
		with("approvals", formatInt(cluster.Operators.Approvals)).
		with("operator", formatOperators(cluster.Operators.Operators)...)
	for m := range t.Members() {
		attrs = attrs.with("member", t.formatNode(m.ID))
	}
	for _, id := range cluster.RebuiltFrom {
		attrs = attrs.with("rebuilt_from", id.String())
	}
	return append(attrs, cluster.Policy.auditAttrs()...).
		with("rebuilding", valueIf(cluster.Policy.Rebuilding, "true")).
		with("require_audit", valueIf(cluster.Policy.RequireAudit, "true"))
}

// recoveryAttrs describes a recovery or a restore, and the cluster that results from it. The
// attribute "lost" lists the members that are removed, and "back" those that a restore reinstates.
// "entries_lost" is the number of Raft log entries that a restore is known to discard.
func (t *txn) recoveryAttrs(statement *RecoverStatement, approvals []Approval) auditAttrs {
	attrs := newAttrs("reason", statement.Reason).
		with("approved_by", t.formatSigners(approvals)...).
		with("lost", t.formatNodes(statement.Lost...)...)
	if terms := statement.Restore; terms != nil {
		// terms.Backup is the hash of the backup file. It is zero if there is no such file, because the
		// host program of embedded nodes was restored from a backup of its own.
		attrs = attrs.with("backup", valueIf(terms.Backup != dkek.Hash{}, terms.Backup.String())).
			with("entries_lost", formatInt(terms.Loses)).
			with("back", t.formatNodes(terms.Back...)...)
	}
	return append(attrs, t.clusterAttrs()...)
}
