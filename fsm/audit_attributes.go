package fsm

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/subject"
)

// facts are the subject of an audit record. They are hashed into the state: once their command version is
// released, their names, order and spelling never change. docs/reference/audit-records.md lists them.
type facts []subject.Fact

// fact returns a fact for each value that is not empty. A value must not be longer than MaxReason, so a list
// is given as several values.
func fact(name string, values ...string) facts { return facts(nil).and(name, values...) }

func (f facts) and(name string, values ...string) facts {
	for _, value := range values {
		if value != "" {
			f = append(f, subject.Fact{Name: name, Value: value})
		}
	}
	return f
}

// former returns the facts as what was before the change.
func (f facts) former() (was facts) {
	for _, x := range f {
		was = was.and("former_"+x.Name, x.Value)
	}
	return was
}

func decimal[N int | int64 | uint64](n N) string { return strconv.FormatInt(int64(n), 10) }

func instant(ms int64) string { return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z") }

// when returns a value if a condition holds, and otherwise the empty one that makes no fact.
func when(condition bool, value string) string {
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

// whoIs is nameAndRole before the command, which may have removed the key, or else after it.
func (t *txn) whoIs(who dkek.Fingerprint) (name, role string) {
	if name, role = t.before.nameAndRole(who); name == "" {
		return t.nameAndRole(who)
	}
	return name, role
}

// person names a key as NAME:FINGERPRINT. The name is empty if the key is nobody's.
func (t *txn) person(who dkek.Fingerprint) string {
	name, _ := t.whoIs(who)
	return name + ":" + who.String()
}

func (o Operator) person() string { return o.Name + ":" + o.Fingerprint().String() }

func people(operators []Operator) (list []string) {
	for _, o := range operators {
		list = append(list, o.person())
	}
	return list
}

func (t *txn) signers(approvals []Approval) (list []string) {
	for _, a := range approvals {
		list = append(list, t.person(a.Operator))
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

// node names a member as NAME:ID.
func (t *txn) node(id dkek.NodeID) string { return t.nodeName(id) + ":" + id.String() }

func (t *txn) nodes(ids ...dkek.NodeID) (list []string) {
	for _, id := range ids {
		list = append(list, t.node(id))
	}
	return list
}

func (t *txn) holders(holders []dkek.Holder) (list []string) {
	for _, h := range holders {
		list = append(list, t.node(h.Node))
	}
	return list
}

func (m *Member) facts() facts {
	return fact("member", m.Name+":"+m.ID.String()).and("fingerprint", m.Fingerprint.String()).and("address", m.Addr)
}

func (d *Device) facts() facts {
	if d == nil {
		return nil
	}
	return fact("device_kind", d.Kind).and("serial", d.Serial)
}

func (x *Token) facts() facts {
	return fact("fingerprint", x.Fingerprint.String()).and("expires", instant(x.Expires))
}

func (c *Client) rights() facts {
	f := fact("verbs", c.Verbs.String()).and("ends", when(c.Ends != 0, instant(c.Ends)))
	for _, prefix := range c.Prefixes {
		f = f.and("prefix", prefix+"*") // the empty prefix, which allows all keys, must be seen too
	}
	return f
}

func (c *Client) facts() facts {
	f := fact("fingerprint", c.Fingerprint.String()).and("role", string(c.Role)).and("auth", string(c.Auth))
	f = append(append(f, c.rights()...), c.Login.facts()...)
	for _, limit := range c.Limits {
		f = f.and("limit", limit.summary())
	}
	return f
}

func labelFacts(labels []Label) (f facts) {
	for _, l := range labels {
		f = f.and("label", l.Key+"="+l.Value)
	}
	return f
}

// facts has the fingerprint that the ceremonies about the version name.
func (m *Material) facts() facts { return fact("key_fingerprint", m.Fingerprint().String()) }

func (t *txn) keyFacts(key *Key) facts {
	f := fact("usage", key.Usage.String()).and("copies", when(key.Policy.Copies != 0, decimal(key.Policy.Copies))).and("legacy", when(key.Legacy, "true"))
	for _, client := range key.Policy.Clients {
		f = f.and("only_for", t.person(client))
	}
	return append(f, labelFacts(key.Labels)...)
}

// changedVersions lists the versions of a key whose state the command has changed, as runs such as 1-3.
func (t *txn) changedVersions(key *Key) (f facts) {
	var changed []uint64
	for v := range t.Versions(key.ID) {
		if old, ok := t.before.Version(key.ID, v.N); ok && old.State != v.State {
			changed = append(changed, v.N)
		}
	}
	for run := range strings.SplitSeq(string(RangesOf(changed)), ",") {
		f = f.and("versions", run)
	}
	return f
}

func (r KeyRule) facts() facts {
	return fact("rule_approvals", decimal(r.Approvals)).and("rule_approver", people(r.Named())...).and("excludes_asker", when(r.ExcludesAsker, "true"))
}

// facts has every setting with the value that is in force, always in the same order.
func (p Policy) facts() facts {
	return fact("copies", decimal(p.CopiesOrDefault())).
		and("stale_for_ms", decimal(p.StaleTime().Milliseconds())).
		and("delete_wait_ms", decimal(p.DeleteTime().Milliseconds())).
		and("threshold", decimal(p.Threshold)).
		and("legacy_types", fmt.Sprintf("%s", p.Legacy)).
		and("dual_control", strconv.FormatBool(p.DualControl))
}

// clusterFacts say who governs the cluster, and how. Its first record cannot: that has command version 1.
func (t *txn) clusterFacts() facts {
	c := t.cluster()
	f := fact("command_version", decimal(c.Version)).and("incarnation", decimal(c.Incarnation)).
		and("approvals", decimal(c.Operators.Approvals)).and("operator", people(c.Operators.Operators)...)
	for m := range t.Members() {
		f = f.and("member", t.node(m.ID))
	}
	for _, id := range c.RebuiltFrom {
		f = f.and("rebuilt_from", id.String())
	}
	return append(f, c.Policy.facts()...).and("rebuilding", when(c.Policy.Rebuilding, "true")).
		and("require_audit", when(c.Policy.RequireAudit, "true"))
}

func (t *txn) recoveryFacts(s *RecoverStatement, approvals []Approval) facts {
	f := fact("reason", s.Reason).and("approved_by", t.signers(approvals)...).and("lost", t.nodes(s.Lost...)...)
	if r := s.Restore; r != nil {
		f = f.and("backup", when(r.Backup != dkek.Hash{}, r.Backup.String())).and("entries_lost", decimal(r.Loses)).and("back", t.nodes(r.Back...)...)
	}
	return append(f, t.clusterFacts()...)
}
