package fsm_test

import (
	"errors"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// forgedRow returns a copy of v in which change has modified the row r.
func forgedRow[T any, P interface {
	*T
	fsm.Row
}](v *fsm.View, r P, change func(P)) *fsm.View {
	forged := P(new(*r))
	change(forged)
	return fsm.WithRow(v, forged)
}

// The lab validates the states that commands produce. This test covers those that they cannot produce.
func TestForgedStatesAreInvalid(t *testing.T) {
	l := ready(t, 2)
	key := l.createKey("k")
	app := l.addRotatingClient()
	l.self(l.nodes[0], l.certify("k", 1, "leaf", "root"))
	l.signedBy(l.ruleChange("k", 1, l.alice), l.alice)
	l.govern(2, l.alice, l.bob)
	l.must(l.alice, l.nodes[0], addLogin("ci"))
	v := l.machine.State()
	login, _ := v.Client(addLogin("ci").Fingerprint)
	row, _ := v.Cluster()
	member, _ := v.Member(l.nodes[0].id)
	client, _ := v.Client(app.fingerprint())
	version, _ := v.Version(key.ID, 1)
	certificate, _ := v.Certificate(key.ID, 1)
	sharing, _ := v.ProvenSharing()
	set := slices.Collect(v.OperatorChanges(2))[0]
	ceremony := slices.Collect(v.Ceremonies())[0]
	record := slices.Collect(v.Audit(3))[0]

	weaker := forgedRow(v, row, func(c *fsm.Cluster) { c.Operators.Approvals = 1 })
	for name, forged := range map[string]*fsm.View{
		"operators without a record": weaker,
		"unapproved operators": forgedRow(weaker, set, func(r *fsm.OperatorSetRecord) {
			r.Set.Approvals = 1
			r.Digest = r.Set.Digest()
		}),
		"a login with other claims": forgedRow(v, login, func(c *fsm.Client) {
			c.FirstLogin, c.Login = c.Login, new(*c.Login)
			c.Login.Claims = map[string]string{"sub": "thief"}
		}),
		"unsigned operators":       forgedRow(v, set, func(r *fsm.OperatorSetRecord) { r.Approvals = nil }),
		"an unapproved policy":     forgedRow(v, row, func(c *fsm.Cluster) { c.Policy.DeleteWait = 1 }),
		"a huge floor":             forgedRow(v, row, func(c *fsm.Cluster) { c.VersionFloor = fsm.MaxKeyVersionNumber }),
		"an unapproved rule":       forgedRow(v, v.Rule("k"), func(r *fsm.RuleRecord) { r.Rule = fsm.KeyRule{} }),
		"a member's false key":     forgedRow(v, member, func(m *fsm.Member) { m.Public = app.public }),
		"a member's name twice":    forgedRow(v, member, func(m *fsm.Member) { m.Name = "node-b" }),
		"a removed member":         fsm.WithRow(v, &fsm.Removed{ID: member.ID}),
		"an unknown role":          forgedRow(v, client, func(c *fsm.Client) { c.Role = "root" }),
		"a login without binding":  forgedRow(v, client, func(c *fsm.Client) { c.Auth = fsm.AuthLogin }),
		"other dealings":           forgedRow(v, sharing, func(s *fsm.SharingRow) { s.Dealings = s.Dealings[:1] }),
		"no current sharing":       fsm.WithoutRow(v, sharing),
		"another ceremony":         forgedRow(v, ceremony, func(c *fsm.Ceremony) { c.Kind = fsm.CeremonyDrill }),
		"an escape in a label":     forgedRow(v, key, func(k *fsm.Key) { k.Labels = []fsm.Label{{Key: "\x1b"}} }),
		"a version without key":    fsm.WithoutRow(v, key),
		"a key without version":    fsm.WithoutRow(v, version),
		"a version without blob":   forgedRow(v, version, func(v *fsm.Version) { v.Material.Blob = nil }),
		"a malformed public key":   forgedRow(v, version, func(v *fsm.Version) { v.Material.Public = []byte{1} }),
		"an irrevocable deletion":  forgedRow(v, version, func(v *fsm.Version) { v.State = fsm.Pending }),
		"a live version's erasure": fsm.WithRow(v, &fsm.Tombstone{Key: key.ID, N: 1}),
		"a live version's abort":   fsm.WithRow(v, &fsm.Aborted{Request: version.Request}),
		"a constant rotation":      fsm.WithRow(v, &fsm.Schedule{Key: key.ID, Every: 1}),
		"unreferenced issuers":     fsm.WithoutRow(v, certificate),
		"a changed audit record":   forgedRow(v, record, func(r *fsm.AuditRecord) { r.Actor.Who = dkek.Fingerprint{} }),
		"a missing audit record":   fsm.WithoutRow(v, record),
	} {
		if _, ok := errors.AsType[*fsm.Error](forged.Validate()); !ok {
			t.Errorf("%s: accepted", name)
		}
	}
}
