package operator

import (
	"crypto/ed25519"
	"crypto/x509"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/client"
)

func TestRecoveryIsReviewedAndSignedOffline(t *testing.T) {
	t.Parallel()
	public, key, _ := ed25519.GenerateKey(nil)
	spki, _ := x509.MarshalPKIXPublicKey(public)
	pinning := func(id dkek.ClusterID) *Operator {
		file := new(client.ClusterFile)
		file.Cluster.ID = id.String()
		return New(Config{Signer: key, Cluster: file})
	}
	terms := &fsm.RecoverStatement{Cluster: dkek.ClusterID{1}, LogKey: "log"}
	statement, _ := fsm.EncodeRecoverStatement(terms)
	op := pinning(terms.Cluster)
	defer op.Close()
	old, _ := fsm.EncodeRecoverStatement(&fsm.RecoverStatement{Cluster: terms.Cluster, Restore: &fsm.RestoreTerms{}})
	if _, err := op.ReviewRecovery(old); err == nil {
		t.Error("a plan that replaces the state passed the review")
	}
	r, err := op.ReviewRecovery(statement)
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
	statement, _ = fsm.EncodeRecoverStatement(terms)
	if err := fsm.VerifyMessage(spki, fsm.DomainRecover, statement, approval.Signature); err != nil {
		t.Error(err)
	}
}
