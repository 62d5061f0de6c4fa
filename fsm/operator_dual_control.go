package fsm

import (
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Under dual control, certain changes that grant access or destroy something must first be approved by
// [OperatorSet.Approvals] operators. [Permit] lists these changes. They take three steps:
//
//  1. A node calls [MissingPermit] to find out which permit the caller's command needs.
//  2. The node opens a ceremony of kind [CeremonyPermit] for that permit, and operators approve it.
//  3. The command is proposed. [txn.applyUnderDualControl] finds the approved ceremony and closes it,
//     so that each permit is used only once.
//
// A device command, such as a wipe, is signed by an operator and executed by the device's node, outside
// the log. In step 3, that node therefore proposes [PermitUsed] to consume the permit.
//
// Two cases need a permit even if dual control is off (see [View.mayNeedPermit]). One is granting access
// to a client with [RoleFetcher], which downloads backups and so receives every wrapped key. The other is
// adding a version to a key that has an approval rule (see [View.ImportNeedsApproval] and
// [View.RotationNeedsApproval]).

// dualControlSince is the first command version that has [Policy.DualControl].
const dualControlSince = 8

// DualControl reports whether the cluster's current policy enables dual control.
func (v *View) DualControl() bool {
	cluster, ok := v.Cluster()
	return ok && cluster.Policy.DualControl
}

// applyUnderDualControl applies the command, and then consumes a permit for each of its changes that
// needs one. If a change has no approved permit, it returns an error with the code [Unapproved],
// which causes the transaction's writes to be discarded. It then leaves the permit that would be
// needed in t.missingPermit, for [MissingPermit].
func (t *txn) applyUnderDualControl() (Value, *Error) {
	value, err := t.command.Body.apply(t)
	if err != nil {
		return Value{}, err
	}
	for _, permit := range t.requiredPermits() {
		ceremony := t.Permitting(permit, t.now)
		if ceremony == nil {
			t.missingPermit = permit
			if permit.RuleKeyName() != "" { // dual control may be off, and the key's approvers may be needed too
				return Value{}, refuse(Unapproved, "the request to %s requires approvals", permit)
			}
			return Value{}, refuse(Unapproved, "dual control requires the approval of %s to %s",
				words.Count(t.cluster().Operators.Approvals, "operator"), permit)
		}
		t.closeCeremony(ceremony, OutcomeSuccess, "" /* detail */)
	}
	return value, nil
}

// requiredPermits returns the permits that the command needs. It must be called after the command has
// been applied successfully.
func (t *txn) requiredPermits() []*Permit {
	caller := t.caller()
	permits := t.permitsForGrants(caller)
	if permit := t.permitForDestruction(caller); permit != nil {
		permits = append(permits, permit)
	}
	if permit := t.permitForImport(caller); permit != nil {
		permits = append(permits, permit)
	}
	if permit := t.permitForRotation(caller); permit != nil && t.requiresKeyPermits() {
		permits = append(permits, permit)
	}
	return permits
}

// requiresKeyPermits reports whether the permits of [KeyPermitsSince] are required. A dry run reports them at every
// command version, so that a node can refuse a change that the cluster would accept without approvals.
func (t *txn) requiresKeyPermits() bool { return t.isDryRun || t.clusterVersion() >= KeyPermitsSince }

// permitsForGrants returns a permit for each join token that the command created, and for each client
// that gained access. It inspects the rows that were written and not the kind of command, so that no
// command which writes such a row can be overlooked. t.before is the state before the command.
func (t *txn) permitsForGrants(caller dkek.Fingerprint) (permits []*Permit) {
	for _, change := range t.changes {
		if change.Removed {
			continue
		}
		switch change.Table {
		case TableClients:
			fingerprint := dkek.Fingerprint(change.Key)
			before := t.before.clientPermissions(fingerprint)
			after := t.clientPermissions(fingerprint)
			if after != nil && !after.isSubsetOf(before) { // the client is new, or has gained access
				// forPermit returns the new permissions in the form that operators approve. If the
				// command specifies the expiry as a duration, that form has the duration too.
				permits = append(permits, &Permit{By: caller, Client: after.forPermit(t.command.Body), Before: before})
			}
		case TableTokens:
			if token, ok := t.Token(dkek.Fingerprint(change.Key)); ok {
				permits = append(permits, &Permit{By: caller, Token: joinTokenTerms(token, t.now)})
			}
		}
	}
	return permits
}

// permitForDestruction returns the permit for a key deletion, or for a member's removal that
// risks the loss of the DKEK. It returns nil if the command needs neither.
func (t *txn) permitForDestruction(caller dkek.Fingerprint) *Permit {
	body := t.command.Body
	if wrapper, ok := body.(*KeyReasoned); ok {
		body = wrapper.Inner() // the wrapper only adds a reason for the audit record
	}
	if b, ok := body.(*KeyDelete); ok {
		return t.permitForDeletion(caller, b)
	}
	// Removing a member needs a permit if the command accepts that too few readable shares may remain.
	if b, ok := body.(*MemberRemove); ok && b.AcceptLoss {
		member, _ := t.before.Member(b.Node)
		return &Permit{By: caller, Remove: &RemoveTerms{Node: member.ID, Name: member.Name}}
	}
	return nil
}

// permitForDeletion returns the permit for a deletion, or nil if it needs none. Every caller needs one to shorten the
// policy's waiting period. An operator also needs one for the full period, unless their own approval would be enough.
// A client does not, because several operators have granted its permission to delete.
func (t *txn) permitForDeletion(caller dkek.Fingerprint, b *KeyDelete) *Permit {
	fullWait := b.After == 0 || b.After >= t.cluster().Policy.DeleteTime().Milliseconds() // 0 selects that period
	_, isOperator := t.Operator(caller)
	needsOthers := isOperator && t.cluster().Operators.Approvals > 1 && t.requiresKeyPermits()
	if fullWait && !needsOthers {
		return nil
	}
	key, _ := t.Key(b.Name)
	deletion := b.Operation(key, caller) // describes the deletion for the approvers
	deletion.Workload = t.command.Workload
	return &Permit{By: caller, Delete: deletion, FullWait: fullWait}
}

// joinTokenTerms describes a join token that was created at the log time now, for use in a permit.
func joinTokenTerms(token *Token, now int64) *TokenTerms {
	lifetimeMillis := token.Expires - now
	terms := &TokenTerms{Seconds: (lifetimeMillis + 500) / 1000} // rounded to the nearest second
	// A permit must not depend on the token's fingerprint, because the requester may generate another
	// token after the approval. The default name is derived from the fingerprint, so it is left out.
	if token.Name != DefaultTokenName(token.Fingerprint) {
		terms.Name = token.Name
	}
	return terms
}

// Permitting returns a ceremony whose permit allows the requested change (see [Permit.Covers]), or
// nil if there is none. The ceremony must be live: open, approved, and not expired at the log time
// now.
func (v *View) Permitting(requested *Permit, now int64) *Ceremony {
	for ceremony := range v.OpenCeremonies() {
		if ceremony.Kind != CeremonyPermit || !ceremony.Live(now) {
			continue
		}
		// ceremony.Open is the encoded ceremony request, which contains the permit.
		if request, err := parseCeremonyRequest(ceremony.Open); err == nil && request.Permit.Covers(requested) {
			return ceremony
		}
	}
	return nil
}

// MissingPermit returns the permit that operators must approve before the command can succeed in v.
// The command's Time must be set. The result is nil if the command would succeed, if it would fail for
// another reason, or if v already has a result for its request ID.
//
// Below [KeyPermitsSince], the result can be a permit that the cluster can neither approve nor enforce. The command
// must then not be proposed.
func MissingPermit(v *View, command Command) *Permit {
	if command.Body == nil || !v.mayNeedPermit(command.Body) {
		return nil
	}
	return dryRun(v, command).missingPermit
}

// dryRun applies a command in a new transaction, which it returns for inspection without committing
// it. If v already has a result for the command's request ID, the command is not applied.
func dryRun(v *View, command Command) *txn {
	t := newTxn(v, v.Index()+1, command)
	t.isDryRun = true
	if _, isRepeated := t.previousResult(); !isRepeated {
		t.checkAndApply() // callers need only what this records in t, not the result
	}
	return t
}

// checkPermitRequest checks whether a ceremony of kind [CeremonyPermit] may be opened. Any caller who
// may delete or rotate a key can request the permit for that, and a member can request an import for its
// host program. All other permits are for operators.
func (t *txn) checkPermitRequest(request *CeremonyRequest, _ *Ceremony) *Error {
	permit := request.Permit
	_, isOperator := t.Operator(permit.By)
	switch {
	case permit.Delete != nil:
		if err := t.authorise(permit.By, Manage, permit.Delete.Name); err != nil {
			return err
		}
		// Several workloads can share a login. Since [workloadsSince], a login's request must name one of
		// them, or else all of them could use the permit.
		if err := t.requireWorkload(permit.Delete); err != nil {
			return err
		}
	case permit.Rotate != nil:
		if err := t.authorise(permit.By, Rotate, permit.Rotate.Name); err != nil {
			return err
		}
	case permit.Import != nil && permit.By == t.proposer().Fingerprint:
	case !isOperator:
		return refuse(NotAllowed, "only an operator may %s", permit)
	}
	return t.checkOpenPermits(permit, isOperator)
}

// checkOpenPermits refuses a request for a permit that an open ceremony already covers. It also enforces
// two quotas of open requests: one for each requester, and one for all non-operators together. If the
// requester is an operator, only the first applies, so nobody else can exhaust an operator's quota.
func (t *txn) checkOpenPermits(permit *Permit, isOperator bool) *Error {
	byRequester, byNonOperators := 0, 0
	for _, ceremony := range t.listOpenCeremonies() {
		if ceremony.Kind != CeremonyPermit || t.now > ceremony.Expires {
			continue
		}
		other, err := parseCeremonyRequest(ceremony.Open)
		if err != nil {
			continue
		}
		if other.Permit.Covers(permit) {
			return refuse(Exists, "ceremony %v is already open for the same change: wait for its approvals", ceremony.ID)
		}
		if other.Permit.By == permit.By {
			byRequester++
		}
		if _, ok := t.Operator(other.Permit.By); !ok {
			byNonOperators++
		}
	}
	if byRequester >= MaxOpenPermitsPerCaller || (!isOperator && byNonOperators >= MaxOpenNonOperatorPermits) {
		return refuse(TooMany, "too many approval requests are open (at most %d per caller, "+
			"and %d for all non-operators together): complete or deny some of them",
			MaxOpenPermitsPerCaller, MaxOpenNonOperatorPermits)
	}
	return nil
}

// checkEndsDualControl checks that a proposal sets [Proposal.EndsDualControl] if and only if it turns
// dual control off.
//
// A proposal replaces the whole policy. An older program does not know the DualControl setting, and
// omits it from the policy that it proposes. Without the flag, its operators could thus turn dual
// control off without noticing.
func (t *txn) checkEndsDualControl(proposal *Proposal) *Error {
	if turnsOff := t.DualControl() && !proposal.Policy.DualControl; turnsOff != proposal.EndsDualControl {
		return refuse(BadRequest,
			"malformed request: invalid policy change: "+
				"EndsDualControl must be set if, and only if, the change turns dual control off")
	}
	return nil
}

// onDualControlEnabled is called when a policy change turns dual control on. It undoes what a single
// operator may have prepared beforehand: it revokes all join tokens, and postpones pending deletions
// so that each has at least the policy's full waiting period left.
func (t *txn) onDualControlEnabled() {
	auditAndAllowRemoval := func(r row) bool {
		token := r.(*Token)
		t.audit("token remove", token.Name, "dual control was turned on", token.auditAttrs())
		return true
	}
	t.trimTable(TableTokens, byPrimaryKey, 0 /* rows to retain */, auditAndAllowRemoval)

	wait := t.cluster().Policy.DeleteTime()
	due := t.now + wait.Milliseconds()
	var postponed []Version
	for version := range t.PendingVersions() {
		if version.DeleteAfter < due {
			postponed = append(postponed, *version)
		}
	}
	for _, version := range postponed {
		version.postpone(due, wait.Milliseconds())
		t.putRow(&version)
	}

	t.audit("dual control on", t.cluster().Name,
		fmt.Sprintf("%s postponed to %d s from now", words.Count(len(postponed), "deletion"), wait/time.Second),
		newAttrs("postponed", formatInt(len(postponed))).with("due", formatUnixMilli(due)))
}

// PermitUsed is the command with which a node consumes the permit for a signed device command
// ([DeviceStatement]), just before it executes that command on its own device. It closes the permit's
// ceremony, and requires command version 8.
type PermitUsed struct {
	Ceremony CeremonyID `cbor:"1,keyasint"`
}

// Kind implements [Body].
func (*PermitUsed) Kind() Kind { return KindPermitUsed }

func (b *PermitUsed) apply(t *txn) (Value, *Error) {
	ceremony, err := t.requireLiveCeremony(b.Ceremony) // open, approved and not expired
	if err != nil {
		return Value{}, err
	}
	request, err := parseCeremonyRequest(ceremony.Open)
	if err != nil {
		return Value{}, err
	}
	if request.Permit == nil || request.Permit.Device == nil {
		return Value{}, refuse(BadRequest,
			"malformed request: ceremony %v does not authorise an action on a device", ceremony.ID)
	}
	if err := t.requireNode(request.Permit.Device.Node); err != nil {
		return Value{}, err
	}
	t.closeCeremony(ceremony, OutcomeSuccess, t.proposer().Name+" is about to "+request.Permit.String())
	return Value{}, nil
}

// isInitTooNew reports whether the command is a redundant [Init] with a setting, such as dual control,
// that the cluster's command version does not support. Init creates the cluster, so it is redundant if
// the cluster already exists.
//
// Older builds cannot decode such a log entry and skip it. Newer builds must skip it too, because
// recording a refusal would make their state diverge.
func (t *txn) isInitTooNew() bool {
	body, isInit := t.command.Body.(*Init)
	_, clusterExists := t.Cluster()
	return isInit && clusterExists && t.clusterVersion() < body.initialCommandVersion()
}
