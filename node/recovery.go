package node

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
)

// Each repair in this file has three steps: a Plan method prepares a [RecoveryPlan], the operators sign it, and a
// second method executes it. A recovery or restore replaces the log, so it is performed on a [Stopped], which gives
// access to the data directory of a node that is not running.

// RecoverOptions are the parameters of [Stopped.PlanRecovery].
type RecoverOptions struct {
	Lost   []string // names or IDs of the members that are permanently lost
	Reason string   // for the audit record
	// AcceptLoss allows the recovery even if this node knows that a lost member had log entries which no
	// survivor has.
	AcceptLoss bool
}

// PlanRecovery prepares a plan for continuing without the lost members. The operators sign the plan, and
// [Stopped.Recover] executes it.
//
// Every surviving member must respond, no lost member may respond, and the survivors must be too few for a
// quorum. PlanRecovery also fails if a survivor has newer log entries than this node. In that case, run the
// recovery on that survivor.
//
// The plan reports what this node's state is missing according to the backups in [Config].Backups.Dir, and carries
// over the changes of the operators and the policy that it finds there.
func (s *Stopped) PlanRecovery(ctx context.Context, options RecoverOptions) (*RecoveryPlan, error) {
	plan, err := s.inner.PlanRecovery(ctx, recovery.RecoverOptions(options))
	return (*RecoveryPlan)(plan), err
}

// Recover executes a recovery plan, after verifying approvals against the operators that this node has pinned.
// The cluster begins a new incarnation from this node's state, without the lost members. The old log is retained
// in a separate directory. Repeating a completed recovery is not an error. Afterwards, close s and start the node.
func (s *Stopped) Recover(ctx context.Context, plan *RecoveryPlan, approvals []fsm.Approval) error {
	return s.inner.Recover(ctx, (*recovery.Plan)(plan), approvals)
}

// RestoreOptions are the parameters of [Stopped.PlanRestore].
type RestoreOptions struct {
	Lost []string // names or IDs of the backup's members that are permanently lost
	// Back lists the names or IDs of members that were removed after the backup was made, and that the restore
	// should reinstate.
	Back   []string
	Reason string // for the audit record
	// AcceptLoss allows the restore even if this node knows of log entries that are not in the backup.
	AcceptLoss bool
	// Known is the highest log index that another member knows of. Leave it zero at first. A member that knows of
	// more lost entries than a plan accepts rejects that plan, and reports the value to set here.
	Known uint64
	// ClientsBack names the clients to reinstate as they are in the backup, although they were later removed or
	// restricted. For all other clients, the restore preserves the removals, and the revocations of permissions
	// and issuer keys, that this node knows of.
	ClientsBack []string
	// BackupDir is a directory of other backups, usually the one that contains the restored backup. The plan reports
	// what the restored state is missing according to them, and to those in [Config].Backups.Dir.
	BackupDir string
}

// PlanRestore prepares a plan for replacing the cluster's state with a backup. It changes nothing. The operators
// sign the plan, and [Stopped.Restore] executes it. Changes to the operators, the policy and the members' keys
// that were made after the backup are preserved.
//
// The backup must belong to this cluster and list this node as a member. The node's share must belong to a
// sharing that remains current. No member may respond, because a running cluster needs no restore.
//
// If this node knows of log entries that are not in the backup, options.AcceptLoss is required. A member that
// knows of still later entries rejects the plan, and reports the value of options.Known to use in a new plan.
func (s *Stopped) PlanRestore(ctx context.Context, b *fsm.Backup, options RestoreOptions) (*RecoveryPlan, error) {
	plan, err := s.inner.PlanRestore(ctx, b, recovery.RestoreOptions(options))
	return (*RecoveryPlan)(plan), err
}

// NotesOn returns this node's additions to the notes of a restore plan, to be shown before it executes the plan.
// They list the shares that were dealt after the backup and may or may not have become current. They also list the
// later changes that the plan undoes without naming them, and the commands that repeat those. If the notes cannot be
// computed because the plan is invalid, the result is nil, and [Stopped.Restore] reports the reason.
func (s *Stopped) NotesOn(plan *RecoveryPlan, b *fsm.Backup) []string {
	return s.inner.AdditionalRestoreNotes((*recovery.Plan)(plan), b)
}

// Restore executes a restore plan that enough operators have signed, making the backup the start of this node's
// log. Call it with the same plan on every remaining member, and then start them. The cluster needs a majority
// of them to run. The old log is retained in a separate directory. Repeating a completed restore is not an error.
//
// Restore consumes b, which must not be used afterwards.
func (s *Stopped) Restore(ctx context.Context, plan *RecoveryPlan, approvals []fsm.Approval, b *fsm.Backup) error {
	return s.inner.Restore(ctx, (*recovery.Plan)(plan), approvals, b)
}

// PlanNewIncarnation prepares a plan for resuming after the host's log was rolled back to an earlier state (see
// [HostRestoredError]). It changes nothing. Call it on a member that was active until the rollback. The operators
// sign the plan, which is valid only for the current state, and [Node.BeginIncarnation] executes it.
//
// A cluster with its own Raft group is instead restored while its nodes are stopped: see [Stopped.PlanRestore].
func (n *Node) PlanNewIncarnation(ctx context.Context, reason string) (*RecoveryPlan, error) {
	if n.Sealed() != nil {
		return nil, ErrNoCluster
	}
	plan, err := recovery.PlanNewIncarnation(ctx, n.local, n.pins, n.backups.Dir(), reason)
	return (*RecoveryPlan)(plan), err
}

// BeginIncarnation executes a plan from [Node.PlanNewIncarnation], on the node that prepared it. Enough operators
// must have signed the plan's statement in the domain [fsm.DomainRecover]. Afterwards, all members accept
// changes again.
func (n *Node) BeginIncarnation(ctx context.Context, plan *RecoveryPlan, approvals []fsm.Approval) error {
	if n.Sealed() != nil {
		return ErrNoCluster
	}
	return recovery.BeginIncarnation(ctx, n.local, n.pins, (*recovery.Plan)(plan), approvals)
}

// RecoveryPlan describes a recovery or restore for the operators to approve. They sign only Statement. The
// fields from Sharing onwards are covered by hashes in the statement. Of those, a recovery uses only Later.
type RecoveryPlan struct {
	Format    int      `json:"format"`    // version of the file format, currently 1
	Kind      string   `json:"kind"`      // PlanRecover, PlanRestore or PlanLogKey
	Statement []byte   `json:"statement"` // the encoded fsm.RecoverStatement that operators sign
	Notes     []string `json:"notes"`     // findings for the operators to read; not signed
	// Proof shows the operators in the state that the statement names; see fsm.RecoverStatement.VerifyCluster. It is
	// empty in a plan of kind PlanLogKey, or from release 0.6.0 or older.
	Proof []byte `json:"proof,omitempty"`
	// Commands are the nodectl commands that repeat the changes which the plan undoes, as far as the node knows of
	// them. They are not signed.
	Commands []string `json:"commands,omitempty"`
	// Sharing is the sharing that remains current, if that differs from the backup's. It is encoded by
	// fsm.EncodeSharings, and the statement contains its hash.
	Sharing []byte `json:"sharing,omitempty"`
	// Later holds the signed changes to operators, policy and members' keys that were made after the backup and
	// remain in effect. It is encoded by fsm.SignedChanges.Encode. The state digest in the statement reflects
	// this field and the following ones.
	Later []byte `json:"later,omitempty"`
	// Devices lists the devices that received the DKEK or were lost after the backup. It is encoded by
	// fsm.KnownDevices.Encode.
	Devices []byte `json:"devices,omitempty"`
	// RemovedClients lists the fingerprints of the clients that were removed after the backup, and stay removed.
	RemovedClients []string `json:"removed_clients,omitempty"`
	// NarrowedClients holds the last known rows of the clients that lost permissions, or whose issuer keys
	// changed, after the backup. Each is encoded by fsm.Client.Encode.
	NarrowedClients [][]byte `json:"narrowed_clients,omitempty"`
}

// These are the values of [RecoveryPlan.Kind].
const (
	PlanRecover = recovery.PlanRecover // continue without lost members
	PlanRestore = recovery.PlanRestore // start again from a backup
	PlanLogKey  = recovery.PlanLogKey  // see [Node.PlanLogKey]
)

// ParseRecoveryPlan decodes a plan file and the statement that it contains.
func ParseRecoveryPlan(content []byte) (*RecoveryPlan, *fsm.RecoverStatement, error) {
	plan, statement, err := recovery.ParsePlan(content)
	return (*RecoveryPlan)(plan), statement, err
}

// Encode returns the content of the plan file, which [ParseRecoveryPlan] reads.
func (p *RecoveryPlan) Encode() ([]byte, error) { return (*recovery.Plan)(p).Encode() }
