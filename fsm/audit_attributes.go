package fsm

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// auditAttrs are the subject of an audit record. They are hashed into the state: once their command version is
// released, their names, order and spelling never change. docs/reference/audit-records.md lists them.
type auditAttrs []subject.Fact

// newAttrs returns a fact for each value that is not empty. A value must not be longer than MaxReasonLen, so a list
// is given as several values.
func newAttrs(name string, values ...string) auditAttrs { return auditAttrs(nil).with(name, values...) }

func (f auditAttrs) with(name string, values ...string) auditAttrs {
	for _, value := range values {
		if value != "" {
			f = append(f, subject.Fact{Name: name, Value: value})
		}
	}
	return f
}

// withFormerPrefix returns the facts as what was before the change.
func (f auditAttrs) withFormerPrefix() (was auditAttrs) {
	for _, x := range f {
		was = was.with("former_"+x.Name, x.Value)
	}
	return was
}

func formatInt[N int | int64 | uint64](n N) string { return strconv.FormatInt(int64(n), 10) }

func formatUnixMilli(ms int64) string {
	return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z")
}

// valueIf returns a value if a condition holds, and otherwise the empty one that makes no fact.
func valueIf(condition bool, value string) string {
	if condition {
		return value
	}
	return ""
}

// nameAndRole says who has a key in this state.
func (v *View) nameAndRole(who dkek.Fingerprint) (name, role string) {
	if o, ok := v.Operator(who); ok {
		return o.Name, "operator"
	}
	if c, ok := v.Client(who); ok {
		return c.Name, string(c.Role)
	}
	for m := range v.Members() {
		if m.Fingerprint == who || m.Former == who && who != (dkek.Fingerprint{}) {
			return m.Name, "member"
		}
	}
	return "", ""
}

// identify is nameAndRole before the command, which may have removed the key, or else after it.
func (t *txn) identify(who dkek.Fingerprint) (name, role string) {
	if name, role = t.before.nameAndRole(who); name == "" {
		return t.nameAndRole(who)
	}
	return name, role
}

// formatIdentity names a key as NAME:FINGERPRINT. The name is empty if the key is nobody's.
func (t *txn) formatIdentity(who dkek.Fingerprint) string {
	name, _ := t.identify(who)
	return name + ":" + who.String()
}

func (o Operator) formatIdentity() string { return o.Name + ":" + o.Fingerprint().String() }

func formatOperators(operators []Operator) (list []string) {
	for _, o := range operators {
		list = append(list, o.formatIdentity())
	}
	return list
}

func (t *txn) formatSigners(approvals []Approval) (list []string) {
	for _, a := range approvals {
		list = append(list, t.formatIdentity(a.Operator))
	}
	return list
}

func (t *txn) nodeName(id dkek.NodeID) string {
	if m, ok := t.Member(id); ok {
		return m.Name
	}
	if gone, ok := t.Removed(id); ok {
		return gone.Name
	}
	return ""
}

// formatNode names a member as NAME:ID.
func (t *txn) formatNode(id dkek.NodeID) string { return t.nodeName(id) + ":" + id.String() }

func (t *txn) formatNodes(ids ...dkek.NodeID) (list []string) {
	for _, id := range ids {
		list = append(list, t.formatNode(id))
	}
	return list
}

func (t *txn) formatHolders(holders []dkek.Holder) (list []string) {
	for _, h := range holders {
		list = append(list, t.formatNode(h.Node))
	}
	return list
}

func (m *Member) auditAttrs() auditAttrs {
	return newAttrs("member", m.Name+":"+m.ID.String()).with("fingerprint", m.Fingerprint.String()).with("address", m.Addr)
}

func (d *Device) auditAttrs() auditAttrs {
	if d == nil {
		return nil
	}
	return newAttrs("device_kind", d.Kind).with("serial", d.Serial)
}

func (x *Token) auditAttrs() auditAttrs {
	return newAttrs("fingerprint", x.Fingerprint.String()).with("expires", formatUnixMilli(x.Expires))
}

func (c *Client) permissionAttrs() auditAttrs {
	f := newAttrs("verbs", c.Verbs.String()).with("ends", valueIf(c.Ends != 0, formatUnixMilli(c.Ends)))
	for _, prefix := range c.Prefixes {
		f = f.with("prefix", prefix+"*") // the empty prefix, which allows all keys, must be seen too
	}
	return f
}

func (c *Client) auditAttrs() auditAttrs {
	f := newAttrs("fingerprint", c.Fingerprint.String()).with("role", string(c.Role)).with("auth", string(c.Auth))
	f = append(append(f, c.permissionAttrs()...), c.Login.auditAttrs()...)
	for _, limit := range c.Limits {
		f = f.with("limit", limit.summary())
	}
	return f
}

func labelAttrs(labels []Label) (f auditAttrs) {
	for _, l := range labels {
		f = f.with("label", l.Key+"="+l.Value)
	}
	return f
}

// auditAttrs has the fingerprint that the ceremonies about the version name.
func (m *Material) auditAttrs() auditAttrs {
	return newAttrs("key_fingerprint", m.Fingerprint().String())
}

func (t *txn) keyAttrs(key *Key) auditAttrs {
	f := newAttrs("usage", key.Usage.String()).with("copies", valueIf(key.Policy.Copies != 0, formatInt(key.Policy.Copies))).with("legacy", valueIf(key.Legacy, "true"))
	for _, client := range key.Policy.Clients {
		f = f.with("only_for", t.formatIdentity(client))
	}
	return append(f, labelAttrs(key.Labels)...)
}

// changedVersionAttrs lists the versions of a key whose state the command has changed, as runs such as 1-3.
func (t *txn) changedVersionAttrs(key *Key) (f auditAttrs) {
	var changed []uint64
	for v := range t.Versions(key.ID) {
		if old, ok := t.before.Version(key.ID, v.N); ok && old.State != v.State {
			changed = append(changed, v.N)
		}
	}
	for run := range strings.SplitSeq(string(FormatVersionRanges(changed)), ",") {
		f = f.with("versions", run)
	}
	return f
}

func (r KeyRule) auditAttrs() auditAttrs {
	return newAttrs("rule_approvals", formatInt(r.Approvals)).with("rule_approver", formatOperators(r.Named())...).with("excludes_asker", valueIf(r.ExcludesAsker, "true"))
}

// auditAttrs has every setting with the value that is in force, always in the same order.
func (p Policy) auditAttrs() auditAttrs {
	return newAttrs("copies", formatInt(p.CopiesOrDefault())).
		with("stale_for_ms", formatInt(p.StaleTime().Milliseconds())).
		with("delete_wait_ms", formatInt(p.DeleteTime().Milliseconds())).
		with("threshold", formatInt(p.Threshold)).
		with("legacy_types", fmt.Sprintf("%s", p.Legacy)).
		with("dual_control", strconv.FormatBool(p.DualControl))
}

// clusterAttrs say who governs the cluster, and how. Its first record cannot: that has command version 1.
func (t *txn) clusterAttrs() auditAttrs {
	c := t.cluster()
	f := newAttrs("command_version", formatInt(c.Version)).with("incarnation", formatInt(c.Incarnation)).
		with("approvals", formatInt(c.Operators.Approvals)).with("operator", formatOperators(c.Operators.Operators)...)
	for m := range t.Members() {
		f = f.with("member", t.formatNode(m.ID))
	}
	for _, id := range c.RebuiltFrom {
		f = f.with("rebuilt_from", id.String())
	}
	return append(f, c.Policy.auditAttrs()...).with("rebuilding", valueIf(c.Policy.Rebuilding, "true")).
		with("require_audit", valueIf(c.Policy.RequireAudit, "true"))
}

func (t *txn) recoveryAttrs(s *RecoverStatement, approvals []Approval) auditAttrs {
	f := newAttrs("reason", s.Reason).with("approved_by", t.formatSigners(approvals)...).with("lost", t.formatNodes(s.Lost...)...)
	if r := s.Restore; r != nil {
		f = f.with("backup", valueIf(r.Backup != dkek.Hash{}, r.Backup.String())).with("entries_lost", formatInt(r.Loses)).with("back", t.formatNodes(r.Back...)...)
	}
	return append(f, t.clusterAttrs()...)
}
