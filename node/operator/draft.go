package operator

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/draft"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// This file has the methods that draft a [Plan] from a description of the desired result. Its types mirror those of
// the internal packages draft and plan, which do the work.
//
// A machine is "prepared" once nodectl node setup has run on it. That command prints a "node code", a string that
// identifies the machine. An escrow is a sharing of the DKEK among people, each of whom holds an escrow file that is
// encrypted to their age key. Share files (.pbe) are password-protected shares in the format of SmartCard-HSM cards.

// Setup describes a new cluster, for [Operator.PlanSetup].
type Setup struct {
	// Name is the cluster's name. The default is "keycustodian".
	Name string
	// Nodes are the node codes that nodectl node setup printed on each machine.
	Nodes []string
	// People must include every operator with whom the nodes were prepared. The first operator in the list creates
	// the plan.
	People []api.OperatorKey
	// Escrow lists the people who receive an escrow share. It must be empty if NoEscrow is set. Otherwise it is
	// required.
	Escrow []api.EscrowPerson
	// Threshold and EscrowThreshold are the numbers of nodes and of people required to reconstruct the DKEK. Zero
	// means a majority.
	Threshold, EscrowThreshold int
	// NoEscrow omits the escrow, and NoDualControl leaves dual control off.
	NoEscrow, NoDualControl bool
	Reason                  string
	// NotLost lists the serial numbers of devices that may receive the DKEK although they are recorded as lost. It
	// requires command version 15.
	NotLost []string
	// Lifetime is how long the plan is valid. Zero means one day.
	Lifetime time.Duration
	// NoWait creates a plan instead of waiting for the first operator's plan.
	NoWait bool
	// DKEK, if set, imports the DKEK instead of generating one.
	DKEK *DKEKSource
	// RequireAudit specifies whether the policy requires auditing. Every node must then have a required audit sink.
	// If RequireAudit is nil, the caller also accepts an existing plan that turns the requirement on.
	RequireAudit *bool
	// OfferAudit, if set, is called to decide on required auditing when RequireAudit is nil, the caller is about to
	// create the plan for a new cluster, and every node has a required audit sink.
	OfferAudit func(context.Context) (bool, error)
}

// RehearseRestore checks that an escrow file matches the backup at the given path, and describes what a restore would
// bring back. It requires no client or signing key, and does not reconstruct the DKEK. It does not verify who created
// the backup.
func (op *Operator) RehearseRestore(ctx context.Context, backup string, file EscrowFile) ([]Line, error) {
	lines, err := op.drafter.RehearseRestore(ctx, backup, localfile.EscrowFile(file))
	return publicLines(lines), err
}

// DKEKSource specifies the escrow files or share files from which a plan imports the DKEK. The plan waits while people
// enter the files at the nodes with [Operator.EnterEscrowFiles] or [Operator.EnterShares].
type DKEKSource struct {
	// KCV is the key check value that the files must produce. An escrow file contains its own.
	KCV string
	// Escrow is the content of one of the escrow files, in binary or in the printable text form. It is not decrypted.
	// If neither Escrow nor EscrowPath is set, the files are share files.
	Escrow []byte
	// With names the people who enter their escrow files. By default, operators are preferred.
	With []string
	// At specifies how many files are entered at each node. By default, escrow files are spread over the first nodes.
	At []api.ImportPart
	// EscrowPath is the path from which Escrow was read, so that printed commands can name the file. If Escrow is nil,
	// EscrowPath is a directory, from which the escrow that matches the cluster is selected.
	EscrowPath string
}

// PlanSetup checks the prepared nodes, and returns a plan that forms them into a cluster with a DKEK, an escrow and a
// backup. Every operator calls it with the same Setup and receives the same plan. It changes nothing on the nodes.
//
// For a new cluster, [Config].Cluster is nil until [Operator.FollowPlan] has written it to [Config].Path. Until then,
// [Config].Client supplies only the key and the connection settings. The Operator replaces that client with its own,
// so call [Operator.Close] when you are done.
func (op *Operator) PlanSetup(ctx context.Context, s Setup) (*Plan, error) {
	return publicPlan(op.drafter.PlanSetup(ctx, draft.Setup{
		Name: s.Name, Nodes: s.Nodes, People: s.People, Escrow: s.Escrow, Threshold: s.Threshold,
		EscrowThreshold: s.EscrowThreshold, NoEscrow: s.NoEscrow, NoDualControl: s.NoDualControl, Reason: s.Reason,
		Lifetime: s.Lifetime, NoWait: s.NoWait, DKEK: (*draft.DKEKSource)(s.DKEK),
		RequireAudit: s.RequireAudit, OfferAudit: s.OfferAudit, NotLost: s.NotLost,
	}))
}

// Replacement specifies which member is replaced, and how. See docs/repair/repair-node.md and docs/repair/stolen.md.
type Replacement struct {
	// Node is the full name or ID of the member that is leaving or has left.
	Node string
	// With is the node code of a prepared machine, or the name of a member that has joined and holds no share. It may
	// be empty only if Stolen is set.
	With string
	// Stolen also replaces the DKEK. Hosts, Escrow and EscrowThreshold configure that rekey.
	Stolen bool
	// Hosts are the members that rewrap the keys. An unspecified host defaults to a member with a software device.
	Hosts api.RekeyHosts
	// Escrow lists the people who receive escrow files for the new DKEK. It is required if people have files for the
	// current DKEK.
	Escrow []api.EscrowPerson
	// EscrowThreshold is the number of people required to reconstruct the DKEK. Zero means the threshold of the
	// current escrow, or else a majority.
	EscrowThreshold int
	// AcceptOutage lets the rekey erase a card or token even if no other device serves its keys in the meantime.
	AcceptOutage bool
	// Retire requests a plan that erases the shares of the former DKEK. After a theft, that plan follows the one
	// that replaces the member and the DKEK.
	Retire bool
	// NoCompare retires the former DKEK without comparing the keys with the backup from before the rekey. Set it if
	// that backup is lost, or if an older one was restored.
	NoCompare bool

	Reason string
	// NotLost lists the serial numbers of devices that may receive the DKEK although they are recorded as lost. It
	// requires command version 15.
	NotLost []string
	// Expires is how long the plan is valid. Zero means one day.
	Expires time.Duration
	// AcceptLoss removes the member even if it has the last working device that can hold a key. Stolen implies it.
	AcceptLoss bool
}

// PlanReplacement plans the replacement of a member. If the caller already has a plan for the same replacement that
// is complete or can be resumed, it returns that plan. Otherwise it returns a new plan for the remaining work. It
// changes nothing but scratch devices. After a theft, call [Operator.RemoveStolen] first.
//
// If another operator is running a plan with the same steps and reason, that plan is returned instead of a new one.
func (op *Operator) PlanReplacement(ctx context.Context, q Replacement) (*Plan, error) {
	return publicPlan(op.drafter.PlanReplacement(ctx, draft.Replacement(q)))
}

// RemoveStolen removes the member q.Node and records its device as lost, after prompting with [TopicRemoveStolen].
// This requires no approvals, so call it before [Operator.PlanReplacement]. It accepts no response from the stolen
// member, and skips whatever is already done. The nodes reject the removal if too few healthy shares would remain.
func (op *Operator) RemoveStolen(ctx context.Context, q Replacement) error {
	return op.drafter.RemoveStolen(ctx, draft.Replacement(q))
}

// ClusterChange specifies changes to the members, the shares and the DKEK. All changes except Retire can be combined.
type ClusterChange struct {
	// Add lists the node codes of prepared machines, or the names of members that have joined. Each receives a share.
	Add []string
	// Remove lists the full names or IDs of the members to remove, or of members that a recovery has dropped.
	Remove []string
	// Reshare replaces the shares even if their holders and threshold stay the same.
	Reshare bool
	// Holders lists the full names or IDs of all members that are to hold a share. By default these are the current
	// holders that stay, and the nodes in Add.
	Holders []string
	// Threshold is the number of nodes required to reconstruct the DKEK. Zero means the minimum that the policy
	// allows, except that a threshold which the operators have raised is retained.
	Threshold int
	// DKEK specifies files that replace the shares if too few remain. The holders' blank devices are provisioned too.
	DKEK *DKEKSource
	// Rekey replaces the DKEK, or finishes an interrupted rekey. Hosts, Escrow, EscrowThreshold and AcceptOutage
	// configure the rekey, as in [Replacement].
	Rekey           bool
	Hosts           api.RekeyHosts
	Escrow          []api.EscrowPerson
	EscrowThreshold int
	AcceptOutage    bool
	// Retire erases the shares of the former DKEK, which must happen between two rekeys. With a new Reason, it repeats
	// a completed retirement for a holder that missed it. NoCompare is as in [Replacement].
	Retire    bool
	NoCompare bool

	Reason string
	// NotLost lists the serial numbers of devices that may receive the DKEK although they are recorded as lost. It
	// requires command version 15.
	NotLost []string
	// Expires is how long the plan is valid. Zero means one day.
	Expires time.Duration
	// AcceptLoss removes a member even if it has the last working device that can hold a key.
	AcceptLoss bool
}

// PlanClusterChange plans a change to the members, the shares or the DKEK. It changes nothing on the nodes except
// scratch devices.
//
// If the caller already has a plan for the same change, that plan is returned if it can be resumed, or if it is
// complete and its results are still in effect. A completed rekey counts only until its plan's deadline, and only for
// the same Reason. A completed plan never satisfies Reshare. Otherwise the result is a new plan for the remaining work,
// which may have no steps.
//
// If another operator is running a plan with the same steps and reason, that plan is returned instead of a new one.
func (op *Operator) PlanClusterChange(ctx context.Context, q ClusterChange) (*Plan, error) {
	return publicPlan(op.drafter.PlanClusterChange(ctx, q.internal()))
}

// CheckRekey returns what would block the rekey that q requests, or the next step of an interrupted one. It ignores
// the other changes in q, and changes nothing but scratch devices.
func (op *Operator) CheckRekey(ctx context.Context, q ClusterChange) (api.RekeyCheck, error) {
	return op.drafter.CheckRekey(ctx, q.internal())
}

func (q ClusterChange) internal() draft.ClusterChange {
	return draft.ClusterChange{
		Add: q.Add, Remove: q.Remove, Threshold: q.Threshold, DKEK: (*draft.DKEKSource)(q.DKEK), Rekey: q.Rekey,
		Hosts: q.Hosts, Escrow: q.Escrow, EscrowThreshold: q.EscrowThreshold, Retire: q.Retire, Reason: q.Reason,
		Expires: q.Expires, AcceptLoss: q.AcceptLoss, NotLost: q.NotLost,
		Reshare: q.Reshare, Holders: q.Holders,
		AcceptOutage: q.AcceptOutage, NoCompare: q.NoCompare,
	}
}

// Change is a [*PolicyChange], [*ClientChange], [*KeyChange] or [*RuleChange]. Its values must have the form and the
// order in which nodes report them.
type Change interface {
	// Explain describes the change as a whole. A plan may need several steps for it.
	Explain() PlanStep
	internal() plan.Change
}

// PlanChanges returns a plan that applies changes, of which there may be at most one for each client, key and rule.
// intention and reason are free texts for the approvers. A lifetime of 0 means one day.
//
// The steps are ordered so that no client temporarily gains access that it has neither before nor after the plan.
// PlanChanges returns an error if there is no such order. Before command version 11, it also rejects changes that
// involve a client token, a login or an expiry, or that must set permissions and limits in a single step.
//
// If the caller has an unfinished plan with the same intention that can be resumed, PlanChanges returns that plan.
// Otherwise it returns [ErrUnchanged] if changes is empty.
func (op *Operator) PlanChanges(
	ctx context.Context, intention, reason string, lifetime time.Duration, changes []Change,
) (*Plan, error) {
	return publicPlan(op.drafter.PlanChanges(ctx, intention, reason, lifetime, internalChanges(changes)))
}

// CheckOrder returns the same error as [Operator.PlanChanges] if changes have no safe order. It contacts no node.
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
	// Round groups the steps that are independent of each other. PlanChanges ignores it, and assigns its own rounds.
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

// ClientChange adds, changes or removes a client. To change a client's name, role, key or token, or a login's issuer,
// audience or claims, remove the client and add it again.
type ClientChange struct {
	sequence
	Name        string  `json:"name"`
	Fingerprint string  `json:"fingerprint"`
	Role        api.Who `json:"role"`
	// Public is the public key of a client that is added. It is required only for the role approver.
	Public []byte `json:"public,omitempty"`
	// Auth and Login are as in [api.Client].
	Auth  api.ClientAuth    `json:"auth,omitempty"`
	Login *api.LoginBinding `json:"login,omitempty"`
	// Before is nil if the client is added, and After is nil if it is removed.
	Before *Rights `json:"before,omitempty"`
	After  *Rights `json:"after,omitempty"`
	// Revives allows adding a key, token or login that was removed before the plan. The step fails otherwise. The
	// review warns of it.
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

// Rights are a client's permissions and their expiry. Only EndsAt applies to auditors and approvers.
type Rights struct {
	Prefixes []string    `json:"prefixes,omitempty"`
	Verbs    []api.Verb  `json:"verbs,omitempty"`
	Limits   []api.Limit `json:"limits,omitempty"`
	EndsAt   *time.Time  `json:"ends_at,omitempty"` // expiry, in whole milliseconds; nil means never
	// Login, which may be set only in After, changes the issuer's keys or the session lifetime of an existing login.
	// Its other settings are those of [ClientChange.Login]. It requires command version 12.
	Login *api.LoginBinding `json:"login,omitempty"`
}

// Equal reports whether r and other have the same prefixes, verbs, limits, expiry and login, or are both nil.
func (r *Rights) Equal(other *Rights) bool {
	return (*plan.Permissions)(r).Equal((*plan.Permissions)(other))
}

// Reaches reports whether l covers any key that r permits the client to use. Nodes reject a new limit that does not.
func (r *Rights) Reaches(l api.Limit) bool { return (*plan.Permissions)(r).OverlapsLimit(l) }

// KeyChange creates a key, or changes its labels, schedule, clients or copies.
type KeyChange struct {
	sequence
	// Before is nil if the key is created.
	Before *api.KeyCreateRequest `json:"before,omitempty"`
	After  api.KeyCreateRequest  `json:"after"`
	// Rotated is when the newest version was created, which is the starting point of a rotation schedule.
	Rotated time.Time `json:"rotated,omitzero"`
	// Tokens names the key's new clients that are client tokens. It only adds a warning, and is not verified.
	Tokens []string `json:"tokens,omitempty"`
	// Rule is the key's current approval rule. Its approvers must approve a change to the key's clients or copies.
	Rule api.KeyRule `json:"rule,omitzero"`
}

// Explain implements [Change]. If a rotation would be due within a day, it is reported in [PlanStep].Final.
func (c *KeyChange) Explain() PlanStep { return PlanStep(c.internal().Explain()) }

func (c *KeyChange) internal() plan.Change {
	return &plan.KeyChange{Before: c.Before, After: c.After, Rotated: c.Rotated, Tokens: c.Tokens, Rule: c.Rule}
}

// RuleChange sets or removes the approval rule of a key. A rule with 0 approvals stands for no rule.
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
