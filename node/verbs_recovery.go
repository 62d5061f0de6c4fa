package node

import (
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
)

// RecoverOptions say which members to give up.
type RecoverOptions struct {
	Lost   []string // members, by name or ID, that never come back
	Reason string   // for the audit record
	// AcceptLoss continues even if this node remembers that a lost member had entries
	// which no survivor has.
	AcceptLoss bool
}

// PlanRecovery makes a plan for continuing without lost members, which operators then
// sign. Every other member must answer, and no lost member may. The survivors must be too
// few to continue by themselves. If a survivor has newer entries than this node, the plan
// is refused: recover at that survivor.
func (s *Stopped) PlanRecovery(ctx context.Context, options RecoverOptions) (*RecoveryPlan, error) {
	plan, err := s.inner.PlanRecovery(ctx, recovery.RecoverOptions(options))
	return (*RecoveryPlan)(plan), err
}

// Recover carries out a plan that enough operators have signed, according to the
// operators that this node has pinned. The cluster begins a new incarnation with this
// node's state, without the lost members. Then start the node. The former log is kept in
// its own folder. To repeat a finished recovery is not an error.
func (s *Stopped) Recover(ctx context.Context, plan *RecoveryPlan, approvals []fsm.Approval) error {
	return s.inner.Recover(ctx, (*recovery.Plan)(plan), approvals)
}

// RestoreOptions say which members a restored cluster has to do without.
type RestoreOptions struct {
	Lost []string // members of the backup, by name or ID, that never come back
	// Back are members of the backup, by name or ID, that were removed after the backup
	// was made, and that the restore is to reinstate.
	Back   []string
	Reason string // for the audit record
	// AcceptLoss continues even if this node knows of log entries that the backup does not have.
	AcceptLoss bool
	// Known is a log entry that another member knows. That member names it when it
	// refuses a plan that accepts a smaller loss.
	Known uint64
	// ClientsBack names clients of the backup whose later removal or narrowing is undone. Of the others, none gets
	// permissions or issuer keys back that this node knows to be revoked, and those that it knows to be
	// removed stay removed.
	ClientsBack []string
}

// PlanRestore makes a plan for making a backup the cluster's state, which operators then
// sign. The backup must belong to this cluster, and this node must be a member in it. Operators,
// policy and members' keys that were changed after the backup stay as they are now. The node's share must belong to
// a sharing that stays in force. No member may answer, because a running cluster needs no
// restore. PlanRestore changes nothing.
//
// If this node knows of log entries that the backup lacks, the plan is refused without
// AcceptLoss. Members may know of different entries. A member that knows of more refuses
// the plan, and names the value of Known for another plan.
func (s *Stopped) PlanRestore(ctx context.Context, b *fsm.Backup, options RestoreOptions) (*RecoveryPlan, error) {
	plan, err := s.inner.PlanRestore(ctx, b, recovery.RestoreOptions(options))
	return (*RecoveryPlan)(plan), err
}

// NotesOn returns what this node adds to the notes of a restore plan before it carries
// the plan out: for which later shares it cannot know whether they came into force, and which
// lost devices and removed clients the plan lacks. It adds nothing to a plan that does not fit:
// Restore returns the reason.
func (s *Stopped) NotesOn(plan *RecoveryPlan, b *fsm.Backup) []string {
	return s.inner.AdditionalRestoreNotes((*recovery.Plan)(plan), b)
}

// Restore carries out a plan that enough operators have signed: the backup becomes the
// beginning of this node's log. Call it at every remaining member with the same plan, and
// then start them. The cluster needs a majority of them. The former log is kept in its
// own folder. To repeat a finished restore is not an error. Restore uses up the backup:
// do not use b afterwards.
func (s *Stopped) Restore(ctx context.Context, plan *RecoveryPlan, approvals []fsm.Approval, b *fsm.Backup) error {
	return s.inner.Restore(ctx, (*recovery.Plan)(plan), approvals, b)
}

// PlanNewIncarnation makes a plan for continuing after the host's log was put back to an
// earlier state ([HostRestoredError]), which operators then sign. Call it at a member
// that took part until then. The plan is valid only for the current state.
// PlanNewIncarnation changes nothing.
//
// A cluster with its own Raft group is restored while its nodes are stopped:
// [Stopped.PlanRestore].
func (n *Node) PlanNewIncarnation(ctx context.Context, reason string) (*RecoveryPlan, error) {
	plan, err := recovery.PlanNewIncarnation(ctx, n.local, n.pins, reason)
	return (*RecoveryPlan)(plan), err
}

// BeginIncarnation carries out a plan of [Node.PlanNewIncarnation], on the node that made
// it, after enough operators have signed the statement (domain fsm.DomainRecover). From
// then on all members accept changes again.
func (n *Node) BeginIncarnation(ctx context.Context, plan *RecoveryPlan, approvals []fsm.Approval) error {
	return recovery.BeginIncarnation(ctx, n.local, n.pins, (*recovery.Plan)(plan), approvals)
}

// RecoveryPlan is the plan of a recovery or restore, for operators to sign. They sign
// only the statement; the other fields are for people to read.
type RecoveryPlan struct {
	Format    int      `json:"format"`    // 1
	Kind      string   `json:"kind"`      // PlanRecover, PlanRestore or PlanLogKey
	Statement []byte   `json:"statement"` // an fsm.RecoverStatement in the bytes that are signed
	Notes     []string `json:"notes"`     // what was found
	// Sharing, in a plan to restore, is the sharing that stays in force, if it is not
	// that of the backup, as encoded by fsm.EncodeSharings. The statement has its hash.
	Sharing []byte `json:"sharing,omitempty"`
	// Later, in a plan to restore, has the signed changes of operators, policy and members' keys
	// that were made after the backup, as encoded by fsm.SignedChanges.Encode. They stay in force. The
	// statement has the digest of the state with these changes.
	Later []byte `json:"later,omitempty"`
	// Devices, in a plan to restore, has the devices that got the DKEK or were lost after the backup, as encoded by
	// fsm.KnownDevices.Encode. The statement has the digest of the state with these devices.
	Devices []byte `json:"devices,omitempty"`
	// RemovedClients, in a plan to restore, has the fingerprints of the clients that were removed after the backup, and
	// stay removed. The statement has the digest of the state without them.
	RemovedClients []string `json:"removed_clients,omitempty"`
	// NarrowedClients, in a plan to restore, has the last known rows of the clients that lost permissions or got other
	// issuer keys after the backup, each from fsm.Client.Encode. The statement has the digest of the narrowed state.
	NarrowedClients [][]byte `json:"narrowed_clients,omitempty"`
}

// Kinds of plans.
const (
	PlanRecover = recovery.PlanRecover // continue without lost members
	PlanRestore = recovery.PlanRestore // start again from a backup
	PlanLogKey  = recovery.PlanLogKey  // see [Node.PlanLogKey]
)

// ParseRecoveryPlan reads a plan file, and the statement in it.
func ParseRecoveryPlan(content []byte) (*RecoveryPlan, *fsm.RecoverStatement, error) {
	plan, statement, err := recovery.ParsePlan(content)
	return (*RecoveryPlan)(plan), statement, err
}

// Encode returns the plan's file.
func (p *RecoveryPlan) Encode() ([]byte, error) { return (*recovery.Plan)(p).Encode() }
