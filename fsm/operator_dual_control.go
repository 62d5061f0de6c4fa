package fsm

import (
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// dualControlSince is the first command version that has [Policy.DualControl].
const dualControlSince = 8

// DualControl tells whether the policy in force has that setting.
func (v *View) DualControl() bool {
	cluster, ok := v.Cluster()
	return ok && cluster.Policy.DualControl
}

// applyUnderDualControl applies the body, and refuses it if it has done what k operators must approve,
// unless a ceremony permits the caller just that. It ends that ceremony.
func (t *txn) applyUnderDualControl() (Value, *Error) {
	value, err := t.command.Body.apply(t)
	if err != nil {
		return Value{}, err
	}
	for _, asked := range t.requiredPermits() {
		c := t.Permitting(asked, t.now)
		if c == nil {
			t.missingPermit = asked
			return Value{}, refuse(Unapproved, "dual control: to %s needs the approval of %s", asked, words.Count(t.cluster().Operators.Approvals, "operator"))
		}
		t.closeCeremony(c, OutcomeSuccess, "")
	}
	return value, nil
}

// requiredPermits returns what the command has done that needs approvals. It looks at the rows of
// clients and tokens, and not at the kind, so that no command that writes them is overlooked.
func (t *txn) requiredPermits() (needed []*Permit) {
	by := t.caller()
	for _, change := range t.changes {
		switch {
		case change.Removed:
		case change.Table == TableClients:
			f := dkek.Fingerprint(change.Key)
			if had, has := t.before.clientPermissions(f), t.clientPermissions(f); has != nil && !has.isSubsetOf(had) {
				needed = append(needed, &Permit{By: by, Client: has.forPermit(t.command.Body), Before: had})
			}
		case change.Table == TableTokens:
			if token, ok := t.Token(dkek.Fingerprint(change.Key)); ok {
				terms := &TokenTerms{Seconds: (token.Expires - t.now + 500) / 1000}
				if token.Name != DefaultTokenName(token.Fingerprint) {
					terms.Name = token.Name
				}
				needed = append(needed, &Permit{By: by, Token: terms})
			}
		}
	}
	body := t.command.Body
	if reasoned, ok := body.(*KeyReasoned); ok {
		body = reasoned.Inner()
	}
	if b, ok := body.(*KeyDelete); ok && b.After != 0 && b.After < t.cluster().Policy.DeleteTime().Milliseconds() {
		key, _ := t.Key(b.Name)
		use := b.Operation(key, by)
		use.Workload = t.command.Workload
		needed = append(needed, &Permit{By: by, Delete: use})
	}
	if b, ok := body.(*MemberRemove); ok && b.AcceptLoss {
		m, _ := t.before.Member(b.Node)
		needed = append(needed, &Permit{By: by, Remove: &RemoveTerms{Node: m.ID, Name: m.Name}})
	}
	return needed
}

// Permitting returns the approved ceremony that permits a change at this log time, or nil.
func (v *View) Permitting(asked *Permit, now int64) *Ceremony {
	for c := range v.OpenCeremonies() {
		if c.Kind != CeremonyPermit || !c.Live(now) {
			continue
		}
		if o, err := parseCeremonyRequest(c.Open); err == nil && o.Permit.Covers(asked) {
			return c
		}
	}
	return nil
}

// MissingPermit returns the permit without which dual control refuses a stamped command in this state. It returns
// nil if the command is accepted, was answered before, or is refused for another reason.
func MissingPermit(v *View, c Command) *Permit {
	if c.Body == nil || !v.DualControl() {
		return nil
	}
	return dryRun(v, c).missingPermit
}

// dryRun applies a command without a commit, unless it was answered before.
func dryRun(v *View, c Command) *txn {
	t := newTxn(v, v.Index()+1, c)
	if _, repeated := t.previousResult(); !repeated {
		t.checkAndApply()
	}
	return t
}

// checkPermitRequest checks that the caller may make the change but for the approvals. Each operator has room
// that nobody else can take, and none of these ceremonies takes the room of another kind.
func (t *txn) checkPermitRequest(o *CeremonyRequest, _ *Ceremony) *Error {
	p := o.Permit
	_, operator := t.Operator(p.By)
	switch {
	case p.Delete != nil:
		if err := t.authorise(p.By, Manage, p.Delete.Name); err != nil {
			return err
		}
		if err := t.requireWorkload(p.Delete); err != nil {
			return err
		}
	case !operator:
		return refuse(NotAllowed, "only an operator may %s", p)
	}
	own, others := 0, 0
	for _, c := range t.listOpenCeremonies() {
		if c.Kind != CeremonyPermit || t.now > c.Expires {
			continue
		}
		other, err := parseCeremonyRequest(c.Open)
		if err != nil {
			continue
		}
		if other.Permit.Covers(p) {
			return refuse(Exists, "ceremony %v asks for the same", c.ID)
		}
		if other.Permit.By == p.By {
			own++
		}
		if _, ok := t.Operator(other.Permit.By); !ok {
			others++
		}
	}
	if own >= MaxOpenPermitsPerCaller || !operator && others >= MaxOpenNonOperatorPermits {
		return refuse(TooMany, "%d changes can wait for approval for one caller, and %d for all who are not operators: make or deny some",
			MaxOpenPermitsPerCaller, MaxOpenNonOperatorPermits)
	}
	return nil
}

// checkEndsDualControl refuses a proposal that turns dual control off without saying so. Its author and its
// approvers may have programs that do not know the setting.
func (t *txn) checkEndsDualControl(p *Proposal) *Error {
	if ends := t.DualControl() && !p.Policy.DualControl; ends != p.EndsDualControl {
		return refuse(BadRequest, "a proposal sets EndsDualControl if it turns dual control off, and only then")
	}
	return nil
}

// onDualControlEnabled takes back what one operator may have prepared: join tokens end, and pending deletions
// get the policy's wait from now on.
func (t *txn) onDualControlEnabled() {
	t.trimTable(TableTokens, byPrimaryKey, 0, func(r row) bool {
		t.audit("token remove", r.(*Token).Name, "dual control was turned on", r.(*Token).auditAttrs())
		return true
	})
	wait := t.cluster().Policy.DeleteTime()
	var sooner []Version
	for v := range t.PendingVersions() {
		if v.DeleteAfter < t.now+wait.Milliseconds() {
			sooner = append(sooner, *v)
		}
	}
	for _, v := range sooner {
		v.DeleteAfter = t.now + wait.Milliseconds()
		t.putRow(&v)
	}
	t.audit("dual control on", t.cluster().Name, fmt.Sprintf("%s postponed to %d s from now", words.Count(len(sooner), "deletion"), wait/time.Second),
		newAttrs("postponed", formatInt(len(sooner))).with("due", formatUnixMilli(t.now+wait.Milliseconds())))
}

// PermitUsed records that a node is about to carry out an approved order about its own device, and ends
// the ceremony. Since version 8.
type PermitUsed struct {
	Ceremony CeremonyID `cbor:"1,keyasint"`
}

func (*PermitUsed) Kind() Kind { return KindPermitUsed }

func (b *PermitUsed) apply(t *txn) (Value, *Error) {
	c, err := t.requireLiveCeremony(b.Ceremony)
	if err != nil {
		return Value{}, err
	}
	o, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return Value{}, err
	}
	if o.Permit == nil || o.Permit.Device == nil {
		return Value{}, refuse(BadRequest, "ceremony %v permits no order about a device", c.ID)
	}
	if err := t.requireNode(o.Permit.Device.Node); err != nil {
		return Value{}, err
	}
	t.closeCeremony(c, OutcomeSuccess, t.proposer().Name+" is about to "+o.Permit.String())
	return Value{}, nil
}

// isInitTooNew tells whether a command is an Init in a cluster below its first version. Older
// builds cannot decode it, so all builds skip it.
func (t *txn) isInitTooNew() bool {
	b, ok := t.command.Body.(*Init)
	_, exists := t.Cluster()
	return ok && exists && t.clusterVersion() < b.initialCommandVersion()
}
