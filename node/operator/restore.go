package operator

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/draft"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
)

// Restore specifies the nodes and the evidence for [Operator.PlanRestore]. The members that respond stay in the
// cluster, and their logs and backups are evidence too.
type Restore struct {
	// Nodes are the node codes of prepared machines, which join the cluster.
	Nodes []string
	// Lost names the members that do not respond. They are given up, and can never return. Every such member must be
	// named, unless ReviewLost is set. So must each key version, as NAME@N, whose loss AcceptLoss is to cover. A member
	// that still has a server in the surviving nodes' host program stays, unless Lost names it.
	Lost []string
	// ReviewLost declares that a person reads the plan's review, which names the members that are given up, and the
	// changes that only one member vouches for. Without it, PlanRestore fails if such a change undoes a restriction in
	// another member's newest state or schedules a deletion, unless Trust names the state that has the change.
	ReviewLost bool

	// From lists backup files, and directories that contain them.
	From []string
	// Trust lists backup files that count as evidence although no trusted member has signed them, and responding
	// members whose states count although another state shows their removal.
	Trust []string
	// Stolen names members that are given up even if they respond. Nothing that they have signed counts, and their
	// devices are recorded as lost.
	Stolen []string
	// Base is the backup file or the member whose state is the starting point. The default is the newest state.
	// Whatever the other evidence has taken away stays taken away, except for the subjects in Reinstate.
	Base string
	// Reinstate names clients, members, keys and key versions as the review shows them, or is "all".
	Reinstate []string
	// AcceptLoss proceeds although acknowledged changes or key versions are known to be lost, no device can hold
	// some of the keys, or the survivors have too few shares and DKEK is nil.
	AcceptLoss bool

	// DKEK specifies the files that replace the shares if the survivors have too few. Only the plan's author needs it.
	DKEK *DKEKSource
	// Threshold is the number of nodes required to reconstruct the DKEK, as in [ClusterChange].
	Threshold int

	Reason string
	// NotLost lists the serial numbers of devices that may receive the DKEK although they are recorded as lost.
	NotLost []string
	// Expires is how long the plan is valid. Zero means one day, which is also the limit.
	Expires time.Duration

	// NewCluster, if set, restores the backups as another cluster on Nodes, and leaves the original as it is.
	NewCluster *NewCluster
}

// NewCluster describes the cluster that a [Restore] starts for a rehearsal, or because too many operator keys are lost.
// It has a new ID, and the operators with whom its nodes were set up. No member of the original is contacted or fenced,
// and neither cluster accepts the other's approvals, or is restored from the other's backups. Clients can use their
// credentials with both.
//
// As for [Operator.PlanSetup], the Operator's client connects to one of the nodes, and its [Config].Path names the new
// cluster file, which must not exist before the first call. An approval rule gets the operator with the key or the name
// of each approver. If too few remain, [Restore].AcceptLoss makes all operators its approvers. Unless
// [Restore].ReviewLost is set, [Restore].Lost must also name the key.
type NewCluster struct {
	// Original is the path of an operator's cluster file of the original cluster, which determines the backups that
	// count. If there is none, the first file in [Restore].Trust identifies the original.
	Original string
	// People must include the operators with whom the nodes were set up.
	People []api.OperatorKey
	// Escrow lists the people who receive new escrow files.
	Escrow []api.EscrowPerson
}

// PlanRestore plans the restore of a cluster that has no leader, from the newest state that any survivor or backup has.
// The result is the same cluster in a new incarnation. The plan then replaces the shares if necessary, provisions the
// blank devices, and writes a backup. A cluster on a host program's log cannot be restored in this way.
//
// Each approving operator calls PlanRestore with an equivalent Restore, and computes the state from their own evidence.
// The first caller becomes the plan's author. The others receive that plan if their state is the same, and otherwise an
// error that describes the difference. PlanRestore changes nothing on the nodes, and survivors serve keys until they
// switch to the new state. [Operator.FollowPlan] updates the caller's cluster file.
//
// After an interruption, repeat the call to resume the plan. If the nodes have switched and the plan has then expired
// or been cancelled, the result is a plan for the remaining steps. If only some have switched, it is a new restore.
// FollowPlan ends with a warning that names the key versions which only a survivor's device has.
//
// The Operator replaces [Config].Client with its own, so call [Operator.Close] when you are done. Until FollowPlan has
// completed the first step, use the Operator only for the returned plan.
func (op *Operator) PlanRestore(ctx context.Context, q Restore) (*Plan, error) {
	return publicPlan(op.drafter.PlanRestore(ctx, draft.Restore{
		Options: restore.Options{
			From: q.From, Trust: q.Trust, Stolen: q.Stolen, Base: q.Base, Reinstate: q.Reinstate,
			AcceptLoss: q.AcceptLoss, Lost: q.Lost, Reviewed: q.ReviewLost,
		},
		Nodes: q.Nodes, DKEK: (*draft.DKEKSource)(q.DKEK),
		Threshold: q.Threshold, Reason: q.Reason, NotLost: q.NotLost, Expires: q.Expires,
		NewCluster: (*draft.NewCluster)(q.NewCluster),
	}))
}
