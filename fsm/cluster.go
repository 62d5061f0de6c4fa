package fsm

import (
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// clusterRowKey is the row key ([Change.Key]) of the single [Cluster] row.
const clusterRowKey = "\x01"

// Cluster is the single row that describes the cluster as a whole. [Init] creates it. Its row key
// ([Change.Key]) is the byte 0x01.
type Cluster struct {
	ID          dkek.ClusterID `cbor:"1,keyasint"`
	Name        string         `cbor:"2,keyasint"`
	Incarnation uint64         `cbor:"3,keyasint"` // starts at 1, and increases with each [Recover]
	Version     uint64         `cbor:"4,keyasint"` // current command version; see [VersionRaise]
	Policy      Policy         `cbor:"5,keyasint"`
	Operators   OperatorSet    `cbor:"6,keyasint"`

	// Epoch and Attempt are the highest pair of numbers that has identified a sharing of the DKEK so
	// far. The next sharing must have a higher pair, so that no pair is used twice. A restore discards
	// the log entries after the backup, so it advances Epoch beyond the epochs that they may have used.
	Epoch   uint64 `cbor:"7,keyasint"`
	Attempt uint64 `cbor:"8,keyasint"`

	// Proven identifies the current sharing. It is zero until the DKEK has been created.
	Proven SharingRef `cbor:"9,keyasint"`

	// ReshareDue is set if the shares should be replaced because an unsuccessful ceremony released some
	// of them. It describes that ceremony.
	ReshareDue string `cbor:"10,keyasint,omitempty"`

	// Changes is the number of membership changes so far (see [MemberChange]).
	Changes uint64 `cbor:"11,keyasint"`

	// Hosted reports that the cluster has no Raft log of its own. Its nodes are embedded in a host program
	// that has a replicated log already. That log carries the cluster's commands, and the host program
	// decides on the membership.
	Hosted bool `cbor:"12,keyasint,omitempty"`

	// RewrapDue reports that some keys may still have to be wrapped under the current DKEK. It is set
	// by a rekey if the cluster has keys, and by the import of a key that is wrapped under the former
	// DKEK. A successful [CeremonyRewrap] clears it. It requires command version 10.
	RewrapDue bool `cbor:"13,keyasint,omitempty"`

	// Replaced is the log time of the last rekey in Unix milliseconds, or 0 if there has been none. If a
	// restore carries over a rekey that happened after the backup, it is the time of the restore. The
	// field requires command version 10.
	Replaced int64 `cbor:"14,keyasint,omitempty"`

	// RebuiltFrom lists the IDs of the earlier clusters that this one replaces, newest first. The
	// fingerprint of a client token includes a cluster ID, so these IDs let the tokens of the earlier
	// clusters be recognised. They grant nothing else. It requires command version 12.
	RebuiltFrom []dkek.ClusterID `cbor:"15,keyasint,omitempty"`

	// Origin is the ID of the first cluster in a series of rebuilds, if a finished rebuild has carried that
	// ID over. Otherwise it is zero. Read it through [View.OriginID]. It requires command version 13.
	Origin dkek.ClusterID `cbor:"16,keyasint,omitzero"`

	// TimeReset is the log time that the last [TimeReset] set, or 0. It requires command version 15.
	TimeReset int64 `cbor:"17,keyasint,omitempty"`

	// VersionFloor is the highest version number that a lost history may have assigned. Each restore raises it, and
	// rotations continue above it (see [View.NextVersion]). It requires command version 15.
	VersionFloor uint64 `cbor:"18,keyasint,omitempty"`

	// Settled lists, in ascending order, the heads of the states that restores have started from, merged or dismissed.
	// A later restore takes nothing from these states, and so does not repeat a restriction that was lifted on purpose.
	// Only the newest heads are retained. It requires command version 15.
	Settled []Head `cbor:"19,keyasint,omitempty"`

	// RekeyDue reports that a restore has returned to a DKEK that had been replaced, perhaps because it was stolen. No
	// key can be created or rotated until the next rekey. It requires command version 15.
	RekeyDue bool `cbor:"20,keyasint,omitempty"`

	// IndexOffset is what the nodes of a hosted cluster add to an index of the host program's log before they apply the
	// entry. A restore sets it, because that log may end before the indexes in the restored state. It requires command
	// version 15.
	IndexOffset uint64 `cbor:"21,keyasint,omitempty"`
}

func (*Cluster) table() Table       { return TableCluster }
func (*Cluster) primaryKey() string { return clusterRowKey }

// Policy holds the cluster-wide settings. Changing it requires a [Proposal] that the operators
// approve.
type Policy struct {
	// Copies is the number of devices that must hold a new key before its creation is acknowledged,
	// unless the key's own [KeyPolicy] specifies a number. 0 means [DefaultCopies].
	Copies int `cbor:"1,keyasint,omitempty"`

	// StaleFor is how long, in milliseconds, a node that cannot reach a quorum continues to perform
	// key operations based on its last known state. 0 means [DefaultStaleFor], and a negative value
	// means not at all.
	StaleFor int64 `cbor:"2,keyasint,omitempty"`

	// DeleteWait is how long, in milliseconds, the deletion of a key can be cancelled, unless the
	// deletion specifies its own period. 0 means [DefaultDeleteWait].
	DeleteWait int64 `cbor:"3,keyasint,omitempty"`

	// Threshold is the minimum threshold of a new sharing, that is, the number of shares needed to
	// reconstruct the DKEK. 0 means a majority of the holders. See [Policy.LeastThreshold].
	Threshold int `cbor:"4,keyasint,omitempty"`

	// Legacy lists the permitted legacy key types (see [hsm.KeyType.Legacy]), in ascending order.
	Legacy []hsm.KeyType `cbor:"5,keyasint,omitempty"`

	// DualControl makes certain changes that grant access or destroy data subject to the operators'
	// approval (see [Permit]). It requires command version 8.
	DualControl bool `cbor:"6,keyasint,omitempty"`

	// Rebuilding is set while the cluster is being rebuilt from the backup of an earlier cluster. Keys
	// then cannot be used, generated, exported, or imported in unwrapped form, and no DKEK can be
	// generated. Only [Init] turns it on, and only a proposal with [Proposal.EndsRebuild] turns it
	// off. It requires command version 12.
	Rebuilding bool `cbor:"7,keyasint,omitempty"`

	// RequireAudit obliges each node to have a required audit sink, an external destination that must
	// receive its audit records. A node without one refuses key operations and audited changes, just
	// like a node whose required sink is failing. Only a proposal with [Proposal.EndsRequireAudit]
	// turns it off. It requires command version 13.
	RequireAudit bool `cbor:"8,keyasint,omitempty"`
}

// CopiesOrDefault returns p.Copies, or [DefaultCopies] if that is 0.
func (p Policy) CopiesOrDefault() int {
	if p.Copies == 0 {
		return DefaultCopies
	}
	return p.Copies
}

// StaleTime returns p.StaleFor as a duration: [DefaultStaleFor] if it is 0, and 0 if it is negative.
func (p Policy) StaleTime() time.Duration {
	if p.StaleFor == 0 {
		return DefaultStaleFor
	}
	return time.Duration(max(p.StaleFor, 0)) * time.Millisecond
}

// DeleteTime returns p.DeleteWait as a duration, or [DefaultDeleteWait] if it is 0.
func (p Policy) DeleteTime() time.Duration {
	if p.DeleteWait == 0 {
		return DefaultDeleteWait
	}
	return time.Duration(p.DeleteWait) * time.Millisecond
}

// LeastThreshold returns the lowest threshold that the policy allows for a sharing with n holders.
// This is p.Threshold, but at most n and at least a majority of n.
func (p Policy) LeastThreshold(n int) int { return max(n/2+1, min(p.Threshold, n)) }

func (p Policy) validate() *Error {
	switch {
	case p.Copies < 0 || p.Copies > MaxVoters:
		return refuse(BadRequest, "invalid policy: copies is %d, but must be between 1 and %d", p.Copies, MaxVoters)
	case p.StaleFor > MaxStaleFor.Milliseconds():
		return refuse(BadRequest, "invalid policy: stale-for must be at most %v", words.Duration(MaxStaleFor))
	case p.DeleteWait < 0 || p.DeleteWait > MaxDeleteWait.Milliseconds():
		return refuse(BadRequest, "invalid policy: the waiting period for deletions must be between 0 and %v",
			words.Duration(MaxDeleteWait))
	case p.Threshold < 0 || p.Threshold > dkek.MaxHolders:
		return refuse(BadRequest, "invalid policy: threshold is %d, but must be between 0 and %d",
			p.Threshold, dkek.MaxHolders)
	}
	for i, keyType := range p.Legacy {
		if !keyType.Legacy() || (i > 0 && p.Legacy[i-1] >= keyType) {
			return refuse(BadRequest,
				"invalid policy: cannot allow %.40q: the legacy list must contain only legacy key types, "+
					"sorted and without duplicates", keyType)
		}
	}
	return nil
}

// Init is the command that creates a cluster, with its first member and its first operators. That
// member must propose the command on its own behalf, and becomes a voter.
type Init struct {
	Cluster   dkek.ClusterID `cbor:"1,keyasint"`
	Name      string         `cbor:"2,keyasint"`
	Member    NewMember      `cbor:"3,keyasint"`
	Operators []Operator     `cbor:"4,keyasint"` // at least one, in ascending order of fingerprint
	Approvals int            `cbor:"5,keyasint"` // number of operators who must approve a ceremony
	Policy    Policy         `cbor:"6,keyasint"`
	Hosted    bool           `cbor:"7,keyasint,omitempty"` // see [Cluster.Hosted]

	// RebuiltFrom becomes [Cluster.RebuiltFrom]. It must be set if and only if Policy.Rebuilding is.
	RebuiltFrom []dkek.ClusterID `cbor:"8,keyasint,omitempty"`
}

// Kind implements [Body].
func (*Init) Kind() Kind { return KindInit }

// initialCommandVersion returns the command version at which the new cluster starts: the lowest one
// that supports its settings. A version above 1 locks out older builds. Nothing is lost by that, because
// those builds do not know the setting, and so could not decode this command anyway.
func (b *Init) initialCommandVersion() uint64 {
	switch {
	case b.Policy.RequireAudit:
		return requireAuditSince
	case b.Policy.Rebuilding || len(b.RebuiltFrom) > 0:
		return rebuildSince
	case b.Policy.DualControl:
		return dualControlSince
	}
	return 1
}

func (b *Init) apply(t *txn) (Value, *Error) {
	if _, ok := t.Cluster(); ok {
		return Value{}, refuse(Exists, "the cluster is already initialised")
	}
	if b.Cluster == (dkek.ClusterID{}) {
		return Value{}, refuse(BadRequest, "malformed request: the cluster ID is missing")
	}
	if err := ValidateName(b.Name); err != nil {
		return Value{}, err
	}
	if err := b.Policy.validate(); err != nil {
		return Value{}, err
	}
	if err := b.validateRebuild(); err != nil {
		return Value{}, err
	}
	operators := OperatorSet{Cluster: b.Cluster, Number: 1, Approvals: b.Approvals, Operators: b.Operators}
	if err := operators.validate(); err != nil {
		return Value{}, err
	}

	member, err := b.Member.checkAndBuildRow(t)
	if err != nil {
		return Value{}, err
	}
	if t.command.Actor != (Actor{Who: member.Fingerprint, Node: member.ID}) {
		return Value{}, refuse(NotAllowed, "malformed request: a cluster can be initialised only by its first member")
	}
	if _, isOperator := operators.Find(member.Fingerprint); isOperator {
		return Value{}, refuse(NotAllowed, "a node key cannot also be used as an operator key").
			WithCause(cause.KeyNotSeparate)
	}
	member.Voter = true

	t.putRow(&Cluster{
		ID:          b.Cluster,
		Name:        b.Name,
		Incarnation: 1,
		Version:     b.initialCommandVersion(),
		Policy:      b.Policy,
		Operators:   operators,
		Hosted:      b.Hosted,
		RebuiltFrom: b.RebuiltFrom,
	})
	t.putRow(&OperatorSetRecord{Number: 1, Digest: operators.Digest(), Set: operators, Policy: b.Policy})
	t.putRow(member)
	t.appendMemberChange(MemberChange{
		Action:      MemberChangeAdd,
		Node:        member.ID,
		Fingerprint: member.Fingerprint,
		Public:      member.Public,
	})
	t.audit("cluster init", b.Name, "" /* detail */, t.clusterAttrs())
	return Value{}, nil
}

// VersionRaise is the command that raises the cluster's command version by one, which enables the
// commands and fields of the new version. Every member must have reported that it supports that
// version; [Member.ReadsTo] is the highest version that a member has reported. A member or an operator
// can request the command.
type VersionRaise struct {
	Version uint64 `cbor:"1,keyasint"`
}

// Kind implements [Body].
func (*VersionRaise) Kind() Kind { return KindVersionRaise }

func (b *VersionRaise) apply(t *txn) (Value, *Error) {
	if err := t.requireMemberOrOperator(); err != nil {
		return Value{}, err
	}
	if b.Version <= t.cluster().Version {
		return Value{}, refuse(WrongState, "the cluster is already at command version %d, so skip this upgrade",
			t.cluster().Version)
	}
	// A raise cannot be undone, so a jump to a version that no build will ever support would stop
	// the cluster permanently.
	if next := t.cluster().Version + 1; b.Version != next {
		return Value{}, refuse(WrongState,
			"malformed request: a cluster upgrade cannot skip a version: the next command version is %d", next)
	}
	for m := range t.Members() {
		if m.ReadsTo < b.Version {
			return Value{}, refuse(WrongState,
				"member %s runs an older release (command versions up to %d): upgrade it first", m.Name, m.ReadsTo)
		}
	}

	t.raiseCommandVersion(b.Version)
	return Value{}, nil
}

// raiseCommandVersion sets a higher command version, and migrates the state from that of t.before.
func (t *txn) raiseCommandVersion(version uint64) {
	t.updateCluster(func(c *Cluster) { c.Version = version })
	t.audit("version raise", t.cluster().Name, "" /* detail */, t.clusterAttrs())

	// Migrate the existing state to the rules of the new version. Each of these steps checks for
	// itself whether it applies.
	t.backfillRemovedClients() // fills the table of removed clients from the audit records
	t.voidOrphanedCeremonies() // cancels the ceremonies and staged sharings that need a removed member
}
