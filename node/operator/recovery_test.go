package operator

import (
	"crypto/ed25519"
	"crypto/x509"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/client"
)

// An operator reads who is removed, and reads of no removal if there is none.
func TestWhatAPlanSaysOfMembers(t *testing.T) {
	t.Parallel()
	names := map[string]string{dkek.NodeID{1}.String(): "anna", dkek.NodeID{2}.String(): "bert"}
	for _, restore := range []*fsm.RestoreTerms{nil, {Loses: 3}, {Back: []dkek.NodeID{{2}}}} {
		for _, lost := range [][]dkek.NodeID{nil, {{1}}} {
			said := describeRecovery(&fsm.RecoverStatement{Lost: lost, Restore: restore},
				func(id dkek.NodeID) string { return names[id.String()] })
			if strings.Contains(said, "nobody") || strings.Contains(said, "removed for ever") != (lost != nil) ||
				strings.Contains(said, "without anna") != (lost != nil) {
				t.Errorf("%d members are lost: %s", len(lost), said)
			}
			if back := restore != nil && restore.Back != nil; strings.Contains(said, "bert") != back {
				t.Errorf("bert is a member again: %v: %s", back, said)
			}
		}
	}
}

// A signer sees the hash of the backup, which does not depend on what has changed since.
func TestAPlanNamesItsBackupByHash(t *testing.T) {
	t.Parallel()
	state, backup := dkek.Hash{1}, dkek.Hash{2}
	said := describeRecovery(&fsm.RecoverStatement{State: state, Restore: &fsm.RestoreTerms{Backup: backup}}, nil)
	if !strings.Contains(said, "the backup with the hash "+backup.String()) || strings.Contains(said, state.String()) {
		t.Error(said)
	}
}

func TestRecoveryIsReviewedAndSignedOffline(t *testing.T) {
	t.Parallel()
	public, key, _ := ed25519.GenerateKey(nil)
	spki, _ := x509.MarshalPKIXPublicKey(public)
	pinning := func(id dkek.ClusterID) *Operator {
		file := new(client.ClusterFile)
		file.Cluster.ID = id.String()
		return New(Config{Signer: key, Cluster: file})
	}
	backup := &fsm.Backup{BackupStatement: fsm.BackupStatement{Hash: dkek.Hash{2}}}
	terms := &fsm.RecoverStatement{Cluster: dkek.ClusterID{1}, Restore: &fsm.RestoreTerms{Backup: backup.Hash}}
	statement, _ := fsm.EncodeRecover(terms)
	op := pinning(terms.Cluster)
	defer op.Close()
	if _, err := op.ReviewRecovery(statement, new(fsm.Backup)); err == nil {
		t.Error("a plan for another backup passed the review")
	}
	r, err := op.ReviewRecovery(statement, backup)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := pinning(dkek.ClusterID{9}).ApproveRecovery(t.Context(), r); err == nil {
		t.Error("signed for another cluster")
	}
	clear(statement)
	r.Terms.Incarnation++
	approval, err := op.ApproveRecovery(t.Context(), r)
	if err != nil || approval.Operator != fsm.FingerprintOf(spki) {
		t.Fatalf("signed as %s: %v", approval.Operator, err)
	}
	statement, _ = fsm.EncodeRecover(terms)
	if err := fsm.VerifyMessage(spki, fsm.DomainRecover, statement, approval.Signature); err != nil {
		t.Error(err)
	}
}
