package operator

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// RecoveryReview is a node's plan to recover, to restore, to go on after its host was restored, or to permit a log
// key. It is read from the exact bytes that would be signed. Changing a field does not change what is signed.
type RecoveryReview struct {
	// Terms are the parsed bytes. Make sure that none of the Lost members ever comes back.
	Terms *fsm.RecoverStatement
	// Summary says what a signature approves. It names members as they are pinned, else by their IDs.
	Summary string

	reviewed []byte
}

// ReviewRecovery explains the Statement of a node.RecoveryPlan. It refuses a plan for another cluster than the pinned
// one, if any is pinned. If backup is not nil, it refuses a plan that does not restore this backup. It sends no
// request, so [Config].Client may be nil.
func (op *Operator) ReviewRecovery(statement []byte, backup *fsm.Backup) (*RecoveryReview, error) {
	terms := new(fsm.RecoverStatement)
	if err := (fsm.Signed{Statement: statement}).Peek(terms); err != nil {
		return nil, err
	}
	if file := op.trust.File; file != nil && file.Cluster.ID != terms.Cluster.String() {
		return nil, hints.With("name the cluster file of that cluster",
			fmt.Errorf("the plan is for cluster %s, and the cluster file is of %s", terms.Cluster, file.Cluster.ID))
	}
	if backup != nil && (terms.LogKey != "" || terms.Restore == nil || terms.Restore.Backup != backup.Hash) {
		return nil, fmt.Errorf("the plan does not restore the backup with the hash %s", backup.Hash)
	}
	summary := api.OneLine(describeRecovery(terms, op.nodeName))
	return &RecoveryReview{Terms: terms, Summary: summary, reviewed: bytes.Clone(statement)}, nil
}

// ApproveRecovery signs the bytes that were reviewed, and sends no request. Give the approvals of enough operators to
// the node, as with node.Stopped.Recover, node.Stopped.Restore or node.Node.BeginIncarnation.
func (op *Operator) ApproveRecovery(ctx context.Context, r *RecoveryReview) (fsm.Approval, error) {
	if _, err := op.ReviewRecovery(r.reviewed, nil); err != nil { // r may be another Operator's
		return fsm.Approval{}, err
	}
	return op.signStatement(ctx, fsm.DomainRecover, r.reviewed)
}

func (op *Operator) signStatement(ctx context.Context, domain fsm.Domain, statement []byte) (fsm.Approval, error) {
	key, _, err := op.signer(ctx)
	if err != nil {
		return fsm.Approval{}, err
	}
	own, _ := client.KeyFingerprint(key.Public()) // signer has checked the key
	signature, err := trust.SignStatement(ctx, key, domain, statement, op.say)
	return fsm.Approval{Operator: dkek.Fingerprint(own), Signature: signature}, err
}

// describeRecovery describes what a signature would approve.
func describeRecovery(statement *fsm.RecoverStatement, nameOf func(dkek.NodeID) string) string {
	if statement.LogKey != "" {
		return fmt.Sprintf("until %s, the programs around the nodes of cluster %s may encrypt, decrypt, "+
			"derive and take MACs with key %q without approvals, even if it is not enabled: "+
			"sign only if their log needs that key",
			time.UnixMilli(statement.Time).Add(fsm.MaxCeremonyTime).UTC().Format(time.RFC3339), statement.Cluster,
			statement.LogKey)
	}
	var lost []string
	for _, id := range statement.Lost {
		lost = append(lost, nameOf(id))
	}
	members := "no member is removed"
	if lost != nil {
		members = "it goes on without " + strings.Join(lost, ", ") + ", removed for ever"
	}
	if statement.Wait > 0 {
		members += "; pending deletions wait at least until " +
			time.UnixMilli(statement.Time+statement.Wait).UTC().Format(time.RFC3339)
	}
	if statement.Restore != nil {
		return describeRestore(statement, nameOf) + "; " + members
	}
	return fmt.Sprintf("cluster %s goes on at %s as incarnation %d, with the state %s; %s", statement.Cluster,
		nameOf(statement.Node),
		statement.Incarnation, words.ShortID(statement.State.String()), members)
}

// describeRestore describes what a signature would approve, for a restore or a new incarnation.
func describeRestore(statement *fsm.RecoverStatement, nameOf func(dkek.NodeID) string) string {
	terms := statement.Restore
	// The state's digest is of no use to a signer: it includes the changes that were signed after the backup.
	from := "the backup with the hash " + terms.Backup.String()
	if terms.Backup == (dkek.Hash{}) { // node.PlanNewIncarnation
		from = "the restored log of the program that it is in, with the state " + statement.State.String()
	}
	text := fmt.Sprintf("cluster %s begins incarnation %d from %s, and gives up %s of its log",
		statement.Cluster, statement.Incarnation, from, words.Count(terms.Loses, "entry", "entries"))
	var back []string
	for _, id := range terms.Back {
		back = append(back, nameOf(id))
	}
	if back != nil {
		text += "; members again, though they had been removed: " + strings.Join(back, ", ")
	}
	return text
}
