package repairtest

import (
	"crypto/sha256"
	"iter"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

var (
	inheritedNodeKey = dkek.Fingerprint{1} // the key of a member that was removed before the cluster's own rebuild
	abortedRequest   = clustertest.RequestID(1)
	createRequest    = clustertest.RequestID(2) // creates the key "root"
)

// storeRecords gives the state a row in every table, and the subjects of the later changes.
func (f *fixture) storeRecords() {
	ctx, leader := f.t.Context(), f.Leader()
	f.propose(&fsm.Inherit{Batch: must(fsm.EncodeInheritedBatches([]fsm.InheritedRecord{{RemovedMember: inheritedNodeKey}}))[0]})
	f.govern(func(p *fsm.Proposal) { p.Policy, p.EndsRebuild = fsm.Policy{Copies: 2, StaleFor: 7000}, true })
	f.removeOperator()
	f.retired = f.Members[5].Fingerprint()
	f.removeMember(f.Members[5])
	f.approve(clustertest.CeremoniesOf(leader.Node).OpenReshare(ctx, node.CeremonyOptions{}))
	f.writeEscrow()
	f.propose(&fsm.DeviceLost{Serial: "lost-before", KCV: f.cards.KCV, Reason: "stolen"})
	f.Token()
	for token := range leader.View().Tokens() {
		f.joinToken = token.Fingerprint
	}

	for _, name := range []string{"app", "revoked", "to-remove", "to-restrict"} {
		f.propose(&fsm.ClientAdd{
			Name: name, Fingerprint: clientID(name), Role: fsm.RoleUser, Prefixes: []string{""}, Verbs: fsm.Sign | fsm.Decrypt,
		})
	}
	f.propose(&fsm.ClientRemove{Fingerprint: clientID("revoked")})

	root := must(leader.CreateKey(ctx, node.KeySpec{Name: "root", Type: hsm.ECDSAP256, RequestID: createRequest}))
	f.check(clustertest.ErrOf(leader.Client().SetCertificate(ctx, "root", clustertest.ChainFor(f.t, root.Public(), 1000*time.Hour))))
	f.check(clustertest.ErrOf(leader.Client().KeySchedule(ctx, api.KeyScheduleRequest{Key: "root", RotateEverySeconds: 1000 * 3600})))
	f.propose(&fsm.CAIssue{Name: "root", Version: 1, Facts: fsm.CertificateFacts{Serial: "1", NotAfter: 1 << 42}})
	f.revoke("1", 0)
	attestation := hsm.Attestation{Format: hsm.AttestationCVC, Statement: []byte("statement"), Chain: []byte("chain")}
	version := clustertest.FirstVersion(leader, "root")
	f.proposeAsMember(version.Material.Maker, fsm.NewKeyAttest(version, attestation))
	must(leader.CreateKey(ctx, node.KeySpec{Name: "busy", Type: hsm.AES256}))
	f.proposeAsMember(leader.ID(), &fsm.KeyEncrypted{Version: clustertest.FirstVersion(leader, "busy").Ref(), Count: 1 << 20})
	f.approve(clustertest.OpenKeyRule(ctx, leader.Node, "guarded", 1, []string{"operator-0", "operator-1"}, node.CeremonyOptions{}))

	for _, name := range []string{"destroyed", "to-rotate", "to-restrict", "to-disable", "to-delete", "to-undelete", "to-guard"} {
		f.createKey(name)
	}
	certified := f.createKey("to-uncertify")
	f.check(clustertest.ErrOf(leader.Client().SetCertificate(ctx, "to-uncertify", clustertest.ChainFor(f.t, certified.Public(), 1000*time.Hour))))
	f.check(clustertest.DeleteAfter(ctx, leader.Node, "to-undelete", 100*time.Hour))
	f.request = must(clustertest.OpenKeyExport(ctx, leader.Node, "root", node.CeremonyOptions{Purpose: "migration", Expires: time.Hour})).ID

	// A tombstone and an abort remain only until the devices have confirmed the erasure.
	virtualtime.Sleep(settleDelay)
	f.survivor.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
	f.destroyKey("destroyed")
	f.proposeAsMember(f.survivor.ID(), &fsm.Abort{Request: abortedRequest, Incarnation: 1, Node: f.survivor.ID()})
}

// revoke records a CRL of the key "root" that follows the given number of earlier ones.
func (f *fixture) revoke(serial string, numEarlier byte) {
	f.propose(&fsm.CARevoke{
		Name: "root", Version: 1, Revision: uint64(numEarlier),
		Header:  fsm.CRLHeader{Number: []byte{numEarlier + 1}, NextUpdate: 1 << 42},
		Entries: []fsm.CRLEntry{{Serial: serial, DER: []byte("entry")}},
	})
}

func (f *fixture) proposeAsMember(id dkek.NodeID, body fsm.Body) {
	for _, m := range f.Members {
		if m.Node != nil && m.ID() == id {
			f.check(m.ProposeAs(f.t.Context(), m.Fingerprint(), body))
		}
	}
}

// A probe finds the record of one kind that storeRecords has stored.
type probe struct {
	isIn    func(*fixture, *fsm.View) bool
	listing string // the text by which a rehearsal would list the record
}

// outcome returns the word for what a procedure did with the record.
func (p probe) outcome(f *fixture, r result) string {
	switch {
	case r.state != nil && p.isIn(f, r.state):
		return kept
	case r.state != nil:
		return dropped
	case p.listing != "" && r.mentions(p.listing):
		return listed
	}
	return ignored
}

var probes = map[fsm.Table]probe{
	fsm.TableCluster: {listing: "the policy: ", isIn: func(_ *fixture, v *fsm.View) bool {
		return policyOf(v).StaleFor == 7000
	}},
	fsm.TableMembers: {listing: "node-3", isIn: func(f *fixture, v *fsm.View) bool {
		return found(v.Member(f.earlierRow(f.survivor).ID))
	}},
	fsm.TableRemoved: {listing: "node-5", isIn: func(f *fixture, v *fsm.View) bool {
		return slices.Contains(v.RemovedNodeKeys(), f.retired)
	}},
	fsm.TableChanges: {isIn: func(f *fixture, v *fsm.View) bool {
		return contains(v.MemberChanges(0), func(c *fsm.MemberChange) bool { return c.Fingerprint == f.retired })
	}},
	fsm.TableTokens: {listing: "join token", isIn: func(f *fixture, v *fsm.View) bool {
		return found(v.Token(f.joinToken))
	}},
	fsm.TableClients: {listing: "users with a key: app", isIn: func(_ *fixture, v *fsm.View) bool {
		return found(v.Client(clientID("app")))
	}},
	fsm.TableGoverns: {listing: "operator-2", isIn: func(_ *fixture, v *fsm.View) bool {
		return slices.ContainsFunc(v.RemovedOperators(), func(o fsm.Operator) bool { return o.Name == "operator-2" })
	}},
	fsm.TableSharings: {isIn: func(f *fixture, v *fsm.View) bool {
		proven, _ := f.earlier.ProvenSharing()
		return contains(v.Sharings(), func(s *fsm.SharingRow) bool { return s.Hash == proven.Hash })
	}},
	fsm.TableCeremonies: {isIn: func(f *fixture, v *fsm.View) bool {
		return found(v.Ceremony(f.escrowCeremony))
	}},
	fsm.TableKeys: {listing: "root", isIn: func(_ *fixture, v *fsm.View) bool {
		return found(v.Key("root"))
	}},
	fsm.TableVersions: {listing: "root", isIn: func(f *fixture, v *fsm.View) bool {
		return found(v.KnownKey(versionOf(f.earlier, "root", 1).Material.Public))
	}},
	fsm.TableTombstones: {listing: "destroyed", isIn: func(_ *fixture, v *fsm.View) bool {
		return found(v.Tombstone(keyOf(v, "destroyed").ID, 1))
	}},
	fsm.TableCoverage: {isIn: func(f *fixture, v *fsm.View) bool {
		return slices.Contains(v.Coverage(keyOf(v, "root").ID, 1), f.earlierRow(f.survivor).ID)
	}},
	fsm.TableAborts: {isIn: func(_ *fixture, v *fsm.View) bool {
		return found(v.Aborted(abortedRequest))
	}},
	fsm.TableRequests: {isIn: func(_ *fixture, v *fsm.View) bool {
		// Validate accepts even an invalid command if the state has a result for its request.
		return fsm.Validate(v, fsm.Command{Header: fsm.Header{Request: createRequest}, Body: &fsm.KeyCreate{}}) == nil
	}},
	fsm.TableAudit: {isIn: func(f *fixture, v *fsm.View) bool {
		_, head := f.earlier.AuditHead()
		return contains(v.Audit(0), func(r *fsm.AuditRecord) bool { return r.Hash == head })
	}},
	fsm.TableRules: {listing: "for guarded", isIn: func(_ *fixture, v *fsm.View) bool {
		return v.Rule("guarded").RequiresApproval()
	}},
	fsm.TableFormerDevices: {listing: "lost-before", isIn: func(_ *fixture, v *fsm.View) bool {
		return isLost(v, "lost-before")
	}},
	fsm.TableCertificates: {listing: "certificate", isIn: func(_ *fixture, v *fsm.View) bool {
		return found(v.Certificate(keyOf(v, "root").ID, 1))
	}},
	fsm.TableIssuers: {listing: "certificate", isIn: func(_ *fixture, v *fsm.View) bool {
		return len(v.Chain(keyOf(v, "root").ID, 1)) == 2
	}},
	fsm.TableSchedules: {listing: "schedule", isIn: func(_ *fixture, v *fsm.View) bool {
		return found(v.Schedule(keyOf(v, "root").ID))
	}},
	fsm.TableAttestations: {listing: "attestation", isIn: func(_ *fixture, v *fsm.View) bool {
		return v.Attestations(versionOf(v, "root", 1).Ref()) != nil
	}},
	fsm.TableRemovedClients: {listing: "revoked", isIn: func(_ *fixture, v *fsm.View) bool {
		return slices.ContainsFunc(v.RemovedClients(), func(c *fsm.RemovedClient) bool { return c.Name == "revoked" })
	}},
	fsm.TableEncryptions: {isIn: func(_ *fixture, v *fsm.View) bool {
		return v.EncryptionCount(fsm.VersionRef{Key: keyOf(v, "busy").ID, N: 1}).Count > 0
	}},
	fsm.TableCAs: {isIn: func(_ *fixture, v *fsm.View) bool { return v.CA(keyOf(v, "root").ID).Revision > 0 }},
	fsm.TableIssued: {isIn: func(_ *fixture, v *fsm.View) bool {
		return slices.Collect(v.IssuedCertificates(keyOf(v, "root").ID, "")) != nil
	}},
	fsm.TableRevocations: {isIn: func(_ *fixture, v *fsm.View) bool {
		return found(v.Revocation(keyOf(v, "root").ID, "1"))
	}},
	fsm.TableCRLs: {isIn: func(_ *fixture, v *fsm.View) bool { return v.NewestCRL(keyOf(v, "root").ID) != nil }},
	fsm.TableInherited: {isIn: func(_ *fixture, v *fsm.View) bool {
		return slices.Contains(v.RemovedNodeKeys(), inheritedNodeKey)
	}},
}

func clientID(name string) dkek.Fingerprint { return sha256.Sum256([]byte(name)) }

func policyOf(v *fsm.View) fsm.Policy {
	cluster, _ := v.Cluster()
	return cluster.Policy
}

// keyOf returns the named key, or a zero key if v has none.
func keyOf(v *fsm.View, name string) *fsm.Key {
	if key, ok := v.Key(name); ok {
		return key
	}
	return new(fsm.Key)
}

// versionOf returns a version of the named key, or a zero version if v has none.
func versionOf(v *fsm.View, name string, number uint64) *fsm.Version {
	if version, ok := v.Version(keyOf(v, name).ID, number); ok {
		return version
	}
	return new(fsm.Version)
}

func isLost(v *fsm.View, serial string) bool {
	return contains(v.FormerDevices(), func(d *fsm.FormerDevice) bool { return d.Serial == serial && d.Lost != "" })
}

func found[Row any](_ Row, ok bool) bool { return ok }

func contains[Row any](rows iter.Seq[Row], matches func(Row) bool) bool {
	return slices.ContainsFunc(slices.Collect(rows), matches)
}
