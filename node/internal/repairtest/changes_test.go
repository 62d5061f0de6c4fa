package repairtest

import (
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// A change is made after the backup, so only the evidence has it.
type change struct {
	name    string // the first cell of its row in the table
	make    func(*fixture)
	holdsIn func(*fixture, *fsm.View) bool

	commands []string // the command lines that would repeat it, in the form of [fixture.commandsIn]
	warning  string   // part of the warning of a procedure that has no command for it
}

func (c change) isRepeatedBy(command string) bool { return slices.Contains(c.commands, command) }

// outcome returns the word for what a procedure did with the change.
func (c change) outcome(f *fixture, r result) string {
	switch {
	case slices.ContainsFunc(f.commandsIn(r.output), c.isRepeatedBy):
		return named
	case r.state != nil && c.holdsIn(f, r.state):
		return holds
	case (c.warning != "" && r.mentions(c.warning)) || slices.ContainsFunc(c.commands, r.mentions):
		return warned
	case r.state != nil:
		return lost
	}
	return ignored
}

// changes are made in this order.
var changes = []change{{
	name: "an open ceremony is denied",
	make: func(f *fixture) { clustertest.Deny(f.t, f.Cluster, f.request) },
	holdsIn: func(f *fixture, v *fsm.View) bool {
		return !contains(v.OpenCeremonies(), func(c *fsm.Ceremony) bool { return c.ID == f.request })
	},
}, {
	name: "the policy is made stricter",
	make: func(f *fixture) {
		f.govern(func(p *fsm.Proposal) { p.Policy.DeleteWait = (720 * time.Hour).Milliseconds() })
	},
	holdsIn: func(_ *fixture, v *fsm.View) bool { return policyOf(v).DeleteTime() == 720*time.Hour },
	warning: "nodectl operator policy --delete-after 720h0m0s",
}, {
	name: "an operator is removed",
	make: (*fixture).removeOperator,
	holdsIn: func(_ *fixture, v *fsm.View) bool {
		cluster, _ := v.Cluster()
		return !slices.ContainsFunc(cluster.Operators.Operators, func(o fsm.Operator) bool { return o.Name == "operator-1" })
	},
	commands: []string{"nodectl operator remove operator-1"},
}, {
	name:    "a member is removed",
	make:    func(f *fixture) { f.removeMember(f.stolen) },
	holdsIn: func(f *fixture, v *fsm.View) bool { return !found(v.Member(f.earlierRow(f.stolen).ID)) },
}, {
	name: "a node key is rotated",
	make: func(f *fixture) { must(clustertest.MembersOf(f.rotated.Node).RotateNodeKey(f.t.Context())) },
	holdsIn: func(f *fixture, v *fsm.View) bool {
		return !found(v.MemberByFingerprint(f.earlierRow(f.rotated).Fingerprint))
	},
}, {
	name:     "a join token is revoked",
	make:     func(f *fixture) { f.propose(&fsm.TokenRemove{Fingerprint: f.joinToken}) },
	holdsIn:  func(f *fixture, v *fsm.View) bool { return !found(v.Token(f.joinToken)) },
	commands: []string{"nodectl cluster token remove TOKEN"},
}, {
	name:     "a client is removed",
	make:     func(f *fixture) { f.propose(&fsm.ClientRemove{Fingerprint: clientID("to-remove")}) },
	holdsIn:  func(_ *fixture, v *fsm.View) bool { return !found(v.Client(clientID("to-remove"))) },
	commands: []string{"nodectl client remove to-remove"},
}, {
	name: "a client is restricted",
	make: func(f *fixture) {
		f.propose(&fsm.ClientSet{Fingerprint: clientID("to-restrict"), RemoveVerbs: fsm.Decrypt})
	},
	holdsIn: func(_ *fixture, v *fsm.View) bool {
		return v.May(clientID("to-restrict"), fsm.Decrypt, "any-key") != nil
	},
	commands: []string{"nodectl client set to-restrict --remove-verbs decrypt"},
}, {
	name:     "a device is recorded as lost",
	make:     func(f *fixture) { f.propose(&fsm.DeviceLost{Serial: "lost-later", KCV: f.cards.KCV, Reason: "stolen"}) },
	holdsIn:  func(_ *fixture, v *fsm.View) bool { return isLost(v, "lost-later") },
	commands: []string{"nodectl device retire lost-later --lost --kcv KCV --reason stolen"},
	warning:  "nodectl device retire lost-later --lost",
}, {
	name:    "a key is created",
	make:    func(f *fixture) { f.createKey("new") },
	holdsIn: func(_ *fixture, v *fsm.View) bool { return versionOf(v, "new", 1).State.Live() },
	commands: []string{
		"nodectl key import-backup BACKUP new", "nodectl key import-backup BACKUP new to-rotate",
		"nodectl device quarantine adopt new@1", "nodectl key enable new@1",
	},
	warning: "new@1",
}, {
	name:    "a key is rotated",
	make:    func(f *fixture) { must(f.Leader().Client().KeyRotate(f.t.Context(), api.KeyRequest{Key: "to-rotate"})) },
	holdsIn: func(_ *fixture, v *fsm.View) bool { return versionOf(v, "to-rotate", 2).State.Live() },
	commands: []string{
		"nodectl key import-backup BACKUP new to-rotate",
		"nodectl device quarantine adopt to-rotate@2",
	},
	warning: "to-rotate@2",
}, {
	name: "a key is restricted to clients",
	make: func(f *fixture) {
		edit := fsm.KeyPolicyEdit{Clients: []dkek.Fingerprint{clientID("app")}}
		f.approve(clustertest.OpenKeyPolicy(f.t.Context(), f.Leader().Node, "to-restrict", edit, node.CeremonyOptions{}))
	},
	holdsIn:  func(_ *fixture, v *fsm.View) bool { return keyOf(v, "to-restrict").Policy.Clients != nil },
	commands: []string{"nodectl key set to-restrict --client app"},
	warning:  "key to-restrict admits other clients",
}, {
	name: "a key gets an approval rule",
	make: func(f *fixture) {
		f.approve(clustertest.OpenKeyRule(f.t.Context(), f.Leader().Node, "to-guard", 1, []string{"operator-0"}, node.CeremonyOptions{}))
	},
	holdsIn:  func(_ *fixture, v *fsm.View) bool { return v.Rule("to-guard").RequiresApproval() },
	commands: []string{"nodectl key rule set to-guard --approvals 1 --approvers operator-0"},
	warning:  "have no approval rule",
}, {
	name: "a key is disabled",
	make: func(f *fixture) {
		f.check(clustertest.ErrOf(f.Leader().Client().KeyDisable(f.t.Context(), api.KeyRequest{Key: "to-disable"})))
	},
	holdsIn:  func(_ *fixture, v *fsm.View) bool { return versionOf(v, "to-disable", 1).State == fsm.Disabled },
	commands: []string{"nodectl key disable to-disable@1"},
}, {
	name:     "a key is destroyed",
	make:     func(f *fixture) { f.destroyKey("to-delete") },
	holdsIn:  func(_ *fixture, v *fsm.View) bool { return !versionOf(v, "to-delete", 1).State.Live() },
	commands: []string{"nodectl key disable to-delete@1"},
	warning:  "version revived",
}, {
	name: "a deletion is cancelled",
	make: func(f *fixture) {
		f.check(clustertest.ErrOf(f.Leader().Client().KeyUndelete(f.t.Context(), api.KeyRequest{Key: "to-undelete"})))
	},
	holdsIn: func(_ *fixture, v *fsm.View) bool {
		state := versionOf(v, "to-undelete", 1).State
		return state == fsm.Enabled || state == fsm.Disabled
	},
}, {
	name: "a certificate is removed",
	make: func(f *fixture) {
		f.check(clustertest.ErrOf(f.Leader().Client().SetCertificate(f.t.Context(), "to-uncertify", nil)))
	},
	holdsIn: func(_ *fixture, v *fsm.View) bool {
		return !found(v.Certificate(keyOf(v, "to-uncertify").ID, 1))
	},
}, {
	name:    "a certificate is revoked",
	make:    func(f *fixture) { f.revoke("2", 1) },
	holdsIn: func(_ *fixture, v *fsm.View) bool { return found(v.Revocation(keyOf(v, "root").ID, "2")) },
	warning: "certificate revoked",
}, {
	name: "a rotation is scheduled",
	make: func(f *fixture) {
		f.check(clustertest.ErrOf(f.Leader().Client().KeySchedule(f.t.Context(), api.KeyScheduleRequest{Key: "to-rotate", RotateEverySeconds: 1000 * 3600})))
	},
	holdsIn: func(_ *fixture, v *fsm.View) bool { return found(v.Schedule(keyOf(v, "to-rotate").ID)) },
}, {
	name: "the DKEK is replaced",
	make: func(f *fixture) {
		// This backup is later than the adopted state, but its DKEK must not be taken for the newer one.
		f.writeBackup(f.Members[2], "before-rekey.backup")
		// A rekey needs every holder and its device, so first move the shares to the healthy members.
		healthy := node.CeremonyOptions{Holders: []dkek.NodeID{f.Members[0].ID(), f.Members[1].ID(), f.Members[2].ID()}}
		f.approve(clustertest.CeremoniesOf(f.Leader().Node).OpenReshare(f.t.Context(), healthy))
		f.approve(clustertest.CeremoniesOf(f.Leader().Node).OpenRekey(f.t.Context(), healthy))
		f.approve(clustertest.CeremoniesOf(f.Leader().Node).OpenRewrap(f.t.Context(), healthy.Holders[0], healthy.Holders[1], node.CeremonyOptions{}))
	},
	holdsIn: func(f *fixture, v *fsm.View) bool { return v.IsFormer(f.cards.KCV) },
	warning: "rekey",
}}
