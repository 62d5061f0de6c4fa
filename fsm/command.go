package fsm

import (
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// CommandVersion is the latest command version that this build supports.
//
// A cluster has its own command version, which determines the commands that its log may contain.
// It can be lower than this constant, since a [VersionRaise] is accepted only when every member
// supports the new version.
const CommandVersion = 15

// MinLiveVersion is the highest command version of the previous release, and the lowest at which a cluster is meant
// to run. Code outside this package may assume it.
//
// The leader raises a cluster with older data to this version by itself, which does not prevent a return to the
// previous release. An operator must enable the later versions, because they do prevent it. A new cluster is an
// exception: it is raised to [CommandVersion] when it is created.
const MinLiveVersion = 14

// CommandVersion returns the cluster's current command version, or 0 if there is no cluster yet.
func (v *View) CommandVersion() uint64 {
	if cluster, ok := v.Cluster(); ok {
		return cluster.Version
	}
	return 0
}

// CommonVersion returns the highest command version that all members support, according to their
// own reports in [Member.ReadsTo]. It returns 0 if there is no cluster yet.
func (v *View) CommonVersion() (version uint64) {
	for m := range v.Members() {
		if version == 0 || m.ReadsTo < version {
			version = m.ReadsTo
		}
	}
	return version
}

// Supports reports whether the cluster's command version allows the kind of c and the fields that are set in it.
func (v *View) Supports(c Command) bool { return c.minVersion() <= v.clusterVersion() }

// NeedsLiveVersion reports whether c is refused because the cluster is below [MinLiveVersion]. Unlike [View.Supports],
// it also considers values that old versions reject, such as the type of a key or the request of a ceremony. c.Time
// must be set.
func (v *View) NeedsLiveVersion(c Command) bool {
	switch version := v.CommandVersion(); {
	case version >= MinLiveVersion:
		return false
	case !v.Supports(c):
		return true
	case version == 0:
		return false // there is no cluster yet
	}
	return Validate(v, c) != nil && Validate(v.withCommandVersion(MinLiveVersion), c) == nil
}

// withCommandVersion returns a copy of v in which the cluster has the given command version.
func (v *View) withCommandVersion(version uint64) *View {
	t := newTxn(v, v.Index(), Command{})
	t.updateCluster(func(c *Cluster) { c.Version = version })
	return t.commit()
}

// A Header contains the fields that all commands have in common.
type Header struct {
	// Request identifies the request, so that a retry is not applied a second time.
	Request RequestID
	// Time is the leader's time in Unix milliseconds. The proposer leaves it zero for [Stamp] to
	// set, except in a [Recover], whose time is signed by the operators.
	Time int64
	// Actor identifies the requester and the proposing node.
	Actor Actor
	// Workload identifies the calling program if the requester is a login, which several programs
	// can share. It is zero for other requesters, and below command version 13.
	Workload Workload
}

// An Actor identifies who requested a command, as authenticated by the node that proposed it.
type Actor struct {
	// Who is the requester: the fingerprint of an operator, a client or a node.
	Who dkek.Fingerprint `cbor:"1,keyasint"`
	// Node is the member that proposed the command. The other nodes trust that member to have
	// authenticated Who.
	Node dkek.NodeID `cbor:"2,keyasint"`
}

// A Body holds the arguments of one kind of command. An example is [*KeyCreate].
type Body interface {
	// Kind returns the number that identifies the body's type in an encoded command.
	Kind() Kind
	// apply checks the command against the state in t, and writes its changes to t. If apply
	// returns a refusal, the transaction is discarded.
	apply(t *txn) (Value, *Error)
}

// A Command is a request to change the replicated state.
type Command struct {
	Header
	Body Body
}

// minVersion returns the first command version that allows the command's kind and the fields that
// are set in it.
func (c *Command) minVersion() uint64 { return max(bodyMinVersion(c.Body), c.Workload.minVersion()) }

// A Value is the return value of an accepted command.
type Value struct {
	// Number depends on the kind of command:
	//
	//   - For a command that creates, rotates or imports a key, it is the number of the key version.
	//   - For a [Release], it is the log index at which the release of the share was first recorded.
	//   - For a [CeremonyOpen], it is the epoch of the sharing that the ceremony deals. If the ceremony
	//     deals none but uses the shares of an existing sharing, it is the epoch of that sharing.
	//   - For a [Recover], it is the new incarnation.
	//
	// For other commands it is 0.
	Number uint64 `cbor:"1,keyasint,omitempty"`
}

// IsProtective reports whether a command is a defensive measure: one that revokes or restricts
// access, disables a key, cancels a deletion or a ceremony, or records a lost device. A command
// that a client requests is never protective. c.Time must be set.
//
// A node normally refuses changes while it cannot write to a required audit sink, an external
// destination for its audit records. It can exempt protective commands, so that an attacker cannot
// block the operators' response by filling up the sink.
//
// IsProtective only classifies the command. It does not check that the command would be accepted.
func IsProtective(v *View, c Command) bool {
	if _, isClient := v.Client(c.Actor.Who); isClient || c.Body == nil {
		return false
	}
	switch kindSpecs[c.Body.Kind()].auditClass {
	case exemptProtective:
		return true
	case exemptIfProtective:
		t := newTxn(v, v.Index()+1, c) // used only to read the state, and never committed
		return c.Body.(maybeProtective).isProtective(t)
	}
	return false
}

// maybeProtective is implemented by the command bodies that are protective in some cases only. These
// are the kinds that [kindSpecs] classifies as [exemptIfProtective].
type maybeProtective interface{ isProtective(*txn) bool }

// Disabling a key is protective. KeyMarkedState and KeyReasoned are variants that contain a KeyState.

func (b *KeyState) isProtective(*txn) bool       { return b.Disable }
func (b *KeyMarkedState) isProtective(*txn) bool { return b.Change.Disable }
func (b *KeyReasoned) isProtective(*txn) bool    { return b.State != nil && b.State.Disable }

// Recording a device as lost is protective, but recording it as erased is not.

func (b *DeviceRetire) isProtective(*txn) bool { return b.Lost }

// The following commands are protective if an operator requests them. The exception is the removal
// of a member with AcceptLoss, which proceeds even if too few readable shares remain.

func (*KeyUndelete) isProtective(t *txn) bool    { return t.requireOperator() == nil }
func (*CeremonyDeny) isProtective(t *txn) bool   { return t.requireOperator() == nil }
func (b *MemberRemove) isProtective(t *txn) bool { return t.requireOperator() == nil && !b.AcceptLoss }

// isProtective reports whether the update is known to give the client no more access. That includes an
// invalid update, which the state machine will refuse.
func (b *ClientSet) isProtective(t *txn) bool { return !b.widensAccessAt(&t.View, t.now) }

// isProtective reports whether the ceremony to be opened only removes operators. b.Open is its encoded request.
func (b *CeremonyOpen) isProtective(t *txn) bool { return t.onlyRemovesOperators(b.Open) }

// isProtective reports whether the ceremony to be approved only removes operators.
func (b *CeremonyApprove) isProtective(t *txn) bool {
	c, ok := t.Ceremony(b.Ceremony)
	return ok && t.onlyRemovesOperators(c.Open)
}

// isProtective reports whether the change is valid and loosens none of the client's usage limits.
func (b *ClientLimit) isProtective(t *txn) bool {
	client, ok := t.Client(b.Fingerprint)
	if !ok {
		return false
	}
	updated := *client
	if err := updated.setLimits(t.clusterVersion(), b.Limit); err != nil {
		return false
	}
	return limitsAtLeastAsStrict(updated.Limits, client.Limits)
}

// onlyRemovesOperators reports whether an encoded ceremony request proposes to remove at least one
// operator, without adding or renaming an operator, lowering the number of required approvals, or
// changing the cluster's [Policy].
func (v *View) onlyRemovesOperators(encodedReq []byte) bool {
	req, err := parseCeremonyRequest(encodedReq)
	if err != nil || req.Proposal == nil { // Proposal holds the new operators and policy, if any
		return false
	}
	cluster, ok := v.Cluster()
	if !ok {
		return false
	}
	current, proposal := cluster.Operators, req.Proposal
	addsOrRenames := slices.ContainsFunc(proposal.Operators, func(proposed Operator) bool {
		existing, ok := current.Find(proposed.Fingerprint())
		return !ok || existing.Name != proposed.Name
	})
	onlyRemoves := !addsOrRenames && len(proposal.Operators) < len(current.Operators)
	return onlyRemoves && proposal.Approvals >= current.Approvals && reflect.DeepEqual(proposal.Policy, cluster.Policy)
}
