package operator

import (
	"context"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/draft"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// Setup describes a new cluster, for [Operator.PlanSetup].
type Setup struct {
	// Name is that of the cluster; "" is "keycustodian".
	Name string
	// Nodes are the codes that nodectl node setup has printed.
	Nodes []string
	// People must include all operators that the nodes were given. The first operator among them makes the plan.
	People []api.OperatorKey
	// Escrow names who gets a share of the escrow. It must be empty exactly if NoEscrow is set, but see EscrowKeys.
	Escrow []api.EscrowPerson
	// Threshold and EscrowThreshold are how many nodes, and how many people, can rebuild the DKEK; 0 is a majority.
	Threshold, EscrowThreshold int
	NoEscrow, NoDualControl    bool
	Reason                     string
	// Lifetime is that of the plan; 0 is a day.
	Lifetime time.Duration
	// NoWait makes a plan instead of waiting for that of the first operator.
	NoWait bool
	// DKEK, if set, imports the DKEK instead of generating one.
	DKEK *DKEKSource
	// From, if set, also restores the keys, rules, clients and policy of a backup. It needs DKEK. By default the
	// cluster then has the backup's name, and dual control only if the backup has it.
	From *Rebuild
	// RequireAudit specifies whether the policy requires auditing. Every node must then have a required audit sink.
	// If it is nil, a rebuild retains the backup's setting, and a plan that adds required auditing also matches.
	RequireAudit *bool
	// OfferAudit, if set, is called to decide on required auditing when RequireAudit is nil, the caller is about to
	// create the plan for a new cluster, and every node has a required audit sink.
	OfferAudit func(context.Context) (bool, error)
	// EscrowKeys, if set, returns the caller's age keys, which identify their own escrow file in a rebuild. People and
	// Escrow may then both be empty, to keep the operators that [Config].Cluster confirms and the people in that file.
	EscrowKeys func(context.Context) ([]*age.X25519Identity, error)
}

// Rebuild names the backup from which a [Setup] restores a cluster. If [Config].Cluster is that of the backup's
// cluster, the backup is verified with it, and the plan keeps its file under another name.
type Rebuild struct {
	// Backup is the path of the file, or of a directory whose newest backup is used. Each operator needs a copy.
	Backup string
	// WithoutKeys, each NAME or NAME@VERSION, and WithoutClients are left out.
	WithoutKeys, WithoutClients []string
	// AcceptLoss leaves out the keys that no new device can import, or that the DKEK does not open.
	AcceptLoss bool
	// Readmit names the operators and escrow holders who may have the operator key or escrow key of a removed
	// operator. For anybody else, such a key is refused if the backup or the cluster file shows the removal.
	Readmit []string
	// AcceptUnsigned allows Backup to be a file that node.ExtractBackup wrote. Whoever could write to the snapshot can
	// have forged its content. The plan states this, every approver must set the field, and [Setup] must name the
	// people.
	AcceptUnsigned bool
}

// RehearseRebuild checks that an escrow file fits the backup at a path, and says what a rebuild would restore. It
// needs no client and no key, and does not assemble the DKEK. It does not check who made the backup.
func (op *Operator) RehearseRebuild(ctx context.Context, backup string, file EscrowFile) ([]Line, error) {
	lines, err := op.drafter.RehearseRebuild(ctx, backup, localfile.EscrowFile(file))
	return publicLines(lines), err
}

// DKEKSource names the files from which a plan takes the DKEK. While the plan waits, people enter them at the nodes
// with [Operator.EnterEscrowFiles] or [Operator.EnterShares].
type DKEKSource struct {
	// KCV is the key check value that the files must give. An escrow file has its own.
	KCV string
	// Escrow is the content of one file of an escrow, in binary or in the text form for paper. It is not decrypted.
	// Without it, the files are share files.
	Escrow []byte
	// With names the people who enter their escrow files. By default operators come first.
	With []string
	// At says how many files are entered at which nodes. By default escrow files are spread over the first nodes.
	At []api.ImportPart
	// EscrowPath is the path from which Escrow was read, so that printed commands can name the file. If Escrow is nil,
	// it is a directory, from which the escrow that fits the backup or the cluster is picked.
	EscrowPath string
}

// PlanSetup checks prepared nodes, and returns the plan that makes them a cluster with a DKEK, an escrow and a backup.
// Every operator calls it with the same Setup, and all get the same plan. It changes nothing at the nodes.
//
// [Config].Cluster is nil until following the plan has written it to [Config].Path. Until then [Config].Client only
// supplies the key and the way to connect: the Operator replaces it, so call [Operator.Close].
func (op *Operator) PlanSetup(ctx context.Context, s Setup) (*Plan, error) {
	return publicPlan(op.drafter.PlanSetup(ctx, draft.Setup{
		Name: s.Name, Nodes: s.Nodes, People: s.People, Escrow: s.Escrow, Threshold: s.Threshold,
		EscrowThreshold: s.EscrowThreshold, NoEscrow: s.NoEscrow, NoDualControl: s.NoDualControl, Reason: s.Reason,
		Lifetime: s.Lifetime, NoWait: s.NoWait, DKEK: (*draft.DKEKSource)(s.DKEK), From: (*draft.Rebuild)(s.From),
		RequireAudit: s.RequireAudit, OfferAudit: s.OfferAudit, EscrowKeys: s.EscrowKeys,
	}))
}

// Replacement says which member is replaced, and how. See docs/repair/repair-node.md and docs/repair/stolen.md.
type Replacement struct {
	// Node is the whole name or ID of the member that leaves or has left.
	Node string
	// With is the node code of a prepared machine, or the name of a member that has joined and holds no share. Only
	// with Stolen may it be empty.
	With string
	// Stolen also replaces the DKEK. The next three fields belong to it.
	Stolen bool
	// Hosts rewrap the keys. Members with software devices stand in for those that are not named.
	Hosts api.RekeyHosts
	// Escrow lists the people who get files of the new DKEK. It is needed if people have files of the present one.
	Escrow []api.EscrowPerson
	// EscrowThreshold is how many of them can recover the DKEK. 0 is that of the present escrow, or else a majority.
	EscrowThreshold int
	// Retire asks for the second plan after a theft, which erases the shares of the former DKEK.
	Retire bool

	Reason string
	// Expires is how long the plan is valid. 0 is a day.
	Expires time.Duration
	// AcceptLoss removes the member even if it has the last working device that can hold a key. Stolen implies it.
	AcceptLoss bool
}

// PlanReplacement returns the caller's earlier plan for the same replacement if that is done or can go on, and
// otherwise a new plan for what is left. It changes nothing but scratch devices. After a theft, call
// [Operator.RemoveStolen] first.
//
// If another operator is running a plan with the same steps and reason, that plan is returned instead of a new one.
func (op *Operator) PlanReplacement(ctx context.Context, q Replacement) (*Plan, error) {
	return publicPlan(op.drafter.PlanReplacement(ctx, draft.Replacement(q)))
}

// RemoveStolen removes the member that q replaces and records its device as lost, after asking [TopicRemoveStolen].
// That needs no approvals, so call it before [Operator.PlanReplacement]. It takes no answer from that member, and does
// nothing that is already done. The nodes refuse it if too few good shares would remain.
func (op *Operator) RemoveStolen(ctx context.Context, q Replacement) error {
	return op.drafter.RemoveStolen(ctx, draft.Replacement(q))
}

// ClusterChange names what changes about the members, the shares and the DKEK. All fields but Retire can be combined.
type ClusterChange struct {
	// Add has the node codes of prepared machines, or the names of members that have joined. Each gets a share.
	Add []string
	// Remove has the whole names or IDs of members that leave, or that a recovery has dropped.
	Remove []string
	// Threshold is how many nodes can rebuild the DKEK. 0 is the least that the policy allows, unless it was raised.
	Threshold int
	// DKEK names files that replace the shares, if too few are left. The holders' blank devices are provisioned too.
	DKEK *DKEKSource
	// Rekey replaces the DKEK. The next three fields belong to it, and are as in [Replacement].
	Rekey           bool
	Hosts           api.RekeyHosts
	Escrow          []api.EscrowPerson
	EscrowThreshold int
	// Retire erases the shares of the former DKEK, which must happen between two rekeys.
	Retire bool

	Reason string
	// Expires is how long the plan is valid. 0 is a day.
	Expires time.Duration
	// AcceptLoss removes a member even if it has the last working device that can hold a key.
	AcceptLoss bool
}

// PlanClusterChange returns the caller's earlier plan for the same change if that can go on, or is done and its results
// stand. Otherwise it returns a new plan for what is left, which may have no steps. A finished rekey stands until the
// deadline of its plan, and for the same Reason. At the nodes, the call changes nothing but scratch devices.
//
// If another operator is running a plan with the same steps and reason, that plan is returned instead of a new one.
func (op *Operator) PlanClusterChange(ctx context.Context, q ClusterChange) (*Plan, error) {
	return publicPlan(op.drafter.PlanClusterChange(ctx, draft.ClusterChange{
		Add: q.Add, Remove: q.Remove, Threshold: q.Threshold, DKEK: (*draft.DKEKSource)(q.DKEK), Rekey: q.Rekey,
		Hosts: q.Hosts, Escrow: q.Escrow, EscrowThreshold: q.EscrowThreshold, Retire: q.Retire, Reason: q.Reason,
		Expires: q.Expires, AcceptLoss: q.AcceptLoss,
	}))
}

// Change is a [*PolicyChange], [*ClientChange], [*KeyChange] or [*RuleChange]. Its values must have the form and the
// order in which nodes report them.
type Change interface {
	// Explain describes the change as a whole. A plan may need several steps for it.
	Explain() PlanStep
	internal() plan.Change
}

// PlanChanges returns a plan that makes some changes, at most one for each client, key and rule. Between its steps,
// no client can use a key in a way that is allowed neither before nor after the plan. A lifetime of 0 is a day.
// It refuses changes that have no such order, and below command version 11 those that need rights and limits set
// in one step, a token, a login or an end.
//
// If the caller has an unfinished plan with this intention, PlanChanges returns that one. Otherwise it returns
// [ErrUnchanged] if there are no changes.
func (op *Operator) PlanChanges(
	ctx context.Context, intention, reason string, lifetime time.Duration, changes []Change,
) (*Plan, error) {
	return publicPlan(op.drafter.PlanChanges(ctx, intention, reason, lifetime, internalChanges(changes)))
}

// CheckOrder returns the error of [Operator.PlanChanges] for changes that have no safe order. It asks no node.
func CheckOrder(changes []Change) error {
	_, err := draft.OrderChanges(internalChanges(changes))
	return err
}

func internalChanges(changes []Change) (all []plan.Change) {
	for _, c := range changes {
		if c != nil {
			all = append(all, c.internal())
		}
	}
	return all
}

// sequence is the position of a change among the steps of a plan.
type sequence struct {
	// Round is set by PlanChanges. The steps of one round are independent of each other.
	Round int `json:"round"`
}

// PolicyChange changes the policy, or how many operators must approve.
type PolicyChange struct {
	sequence
	Before          api.Policy `json:"before"`
	After           api.Policy `json:"after"`
	ApprovalsBefore int        `json:"approvals_before"`
	ApprovalsAfter  int        `json:"approvals_after"`
}

// Explain implements [Change].
func (c *PolicyChange) Explain() PlanStep { return PlanStep(c.internal().Explain()) }

func (c *PolicyChange) internal() plan.Change {
	return &plan.PolicyChange{
		Before: c.Before, After: c.After, ApprovalsBefore: c.ApprovalsBefore, ApprovalsAfter: c.ApprovalsAfter,
	}
}

// ClientChange adds, changes or removes a client. To give a client another name, role, key or token, or a login another
// issuer, audience or claim, remove it and add it.
type ClientChange struct {
	sequence
	Name        string  `json:"name"`
	Fingerprint string  `json:"fingerprint"`
	Role        api.Who `json:"role"`
	// Public is the key of a client that is added. Only an approver needs it.
	Public []byte `json:"public,omitempty"`
	// Auth and Login are as in [api.Client].
	Auth  api.ClientAuth    `json:"auth,omitempty"`
	Login *api.LoginBinding `json:"login,omitempty"`
	// Before is nil if the client is added, and After if it is removed.
	Before *Rights `json:"before,omitempty"`
	After  *Rights `json:"after,omitempty"`
	// Revives allows adding a token that was removed before the plan, which nodes otherwise refuse. The review warns
	// of it, and release 0.5.0 cannot read such a plan.
	Revives bool `json:"revives,omitempty"`
}

// Explain implements [Change].
func (c *ClientChange) Explain() PlanStep { return PlanStep(c.internal().Explain()) }

func (c *ClientChange) internal() plan.Change {
	return &plan.ClientChange{
		Name: c.Name, Fingerprint: c.Fingerprint, Role: c.Role, Public: c.Public, Auth: c.Auth, Login: c.Login,
		Before: (*plan.Permissions)(c.Before), After: (*plan.Permissions)(c.After), Revives: c.Revives,
	}
}

// Rights are what a client may do, and until when. Auditors and approvers have at most an end.
type Rights struct {
	Prefixes []string    `json:"prefixes,omitempty"`
	Verbs    []api.Verb  `json:"verbs,omitempty"`
	Limits   []api.Limit `json:"limits,omitempty"`
	EndsAt   *time.Time  `json:"ends_at,omitempty"` // in whole milliseconds; nil is never
	// Login, only in After, gives an existing login other issuer's keys or another session length. Its other terms are
	// those of [ClientChange.Login]. It needs command version 12.
	Login *api.LoginBinding `json:"login,omitempty"`
}

// Equal reports whether both allow the same in the same words, or both are nil.
func (r *Rights) Equal(other *Rights) bool {
	return (*plan.Permissions)(r).Equal((*plan.Permissions)(other))
}

// Reaches reports whether a limit covers a key that these rights allow to use. Nodes refuse any other new limit.
func (r *Rights) Reaches(l api.Limit) bool { return (*plan.Permissions)(r).OverlapsLimit(l) }

// KeyChange creates a key, or changes its labels, schedule, clients or copies.
type KeyChange struct {
	sequence
	// Before is nil if the key is created.
	Before *api.KeyCreateRequest `json:"before,omitempty"`
	After  api.KeyCreateRequest  `json:"after"`
	// Rotated is when the newest version was made. A schedule counts from then.
	Rotated time.Time `json:"rotated,omitzero"`
	// Tokens are the names of those of its new clients that are tokens. They only add a warning, and are not verified.
	Tokens []string `json:"tokens,omitempty"`
	// Rule is the key's present rule. Its approvers must agree to other clients or copies.
	Rule api.KeyRule `json:"rule,omitzero"`
}

// Explain implements [Change]. It marks a rotation as final that falls due within a day.
func (c *KeyChange) Explain() PlanStep { return PlanStep(c.internal().Explain()) }

func (c *KeyChange) internal() plan.Change {
	return &plan.KeyChange{Before: c.Before, After: c.After, Rotated: c.Rotated, Tokens: c.Tokens, Rule: c.Rule}
}

// RuleChange sets or removes the approval rule of a key. A rule with 0 approvals is none.
type RuleChange struct {
	sequence
	Key    string      `json:"key"`
	Before api.KeyRule `json:"before,omitzero"`
	After  api.KeyRule `json:"after,omitzero"`
}

// Explain implements [Change].
func (c *RuleChange) Explain() PlanStep { return PlanStep(c.internal().Explain()) }

func (c *RuleChange) internal() plan.Change {
	return &plan.RuleChange{Key: c.Key, Before: c.Before, After: c.After}
}
