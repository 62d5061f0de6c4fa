package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// restoreSince is the first command version that has [Cluster.VersionFloor] and [Cluster.Settled].
const restoreSince = 15

// IncarnationTerms are the parameters of [View.StartIncarnation]. The order within their lists does not matter.
type IncarnationTerms struct {
	// Time is the log time at which the incarnation starts, in Unix milliseconds.
	Time int64

	// Incarnation and Index are the position of the restored state. See [FirstPosition].
	Incarnation uint64
	Index       uint64

	// Joining lists the nodes that become members. They may take the names and addresses of lost members. Their field
	// ReadsTo is ignored.
	Joining []NewMember

	// Lost lists the nodes that are given up. Those that are not members of the state are ignored.
	Lost []dkek.NodeID

	// Stolen lists those of Lost that a thief controls. Their devices are recorded as lost.
	Stolen []dkek.NodeID

	// Epoch is the highest epoch that a sharing is known to have had. Future sharings get higher ones.
	Epoch uint64

	// Sharings, if not empty, is the result of [EncodeSharings] for a proven sharing that is later than the state's. It
	// becomes current. KCV is the check value of its DKEK if a rekey dealt it, and zero otherwise.
	Sharings []byte
	KCV      dkek.KCV

	// Settled lists the heads of the states that the base does not contain, and that were merged or dismissed.
	Settled []Head

	// RekeyDue sets [Cluster.RekeyDue], for evidence of a later DKEK that is not a state.
	RekeyDue bool

	// Reason is an explanation for the audit record.
	Reason string

	// Hosted becomes [Cluster.Hosted]. Nonvoters lists the members that must not become voters, because their servers
	// do not vote in the host program's log.
	Hosted    bool
	Nonvoters []dkek.NodeID
}

// StartIncarnation returns the state with which a restored cluster starts. v is the result of the merge, and must not
// be a partial view. The result depends only on v and terms.
//
// It raises the command version, and then has the effects of a [Recover] that restores a backup. It also admits the
// joining nodes, makes all members voters up to [MaxVoters], and raises [Cluster.VersionFloor]. No old member needs to
// remain. The holdings of a lost member's device become stale, as after any removal (see [Holding]).
func (v *View) StartIncarnation(terms IncarnationTerms) (*View, error) {
	if err := v.checkIncarnationTerms(&terms); err != nil {
		return nil, err
	}
	t := newTxn(v, terms.Index, Command{Header: Header{Time: terms.Time}})
	t.now = terms.Time // even if that sets the log time back
	if t.clusterVersion() < restoreSince {
		t.raiseCommandVersion(restoreSince)
	}

	sharingTerms := &RestoreTerms{Epoch: terms.Epoch, KCV: terms.KCV}
	sharings, err := t.parseLaterSharings(terms.Sharings, sharingTerms)
	if err != nil {
		return nil, err
	}
	var lost []*Member
	var lostIDs []dkek.NodeID
	for m := range v.Members() {
		if slices.Contains(terms.Lost, m.ID) {
			lost, lostIDs = append(lost, m), append(lostIDs, m.ID)
		}
	}

	// The restore may be carried out up to MaxCeremonyTTL after terms.Time. Whatever the policy specifies, the
	// operators must then still have time to repeat a cancellation that the restore discards.
	wait := max(t.cluster().Policy.DeleteTime(), 2*MaxCeremonyTTL).Milliseconds()
	t.beginIncarnation(&RecoverStatement{Incarnation: terms.Incarnation, Reason: terms.Reason, Wait: wait}, lost)
	t.applyRestoreTerms(sharingTerms, sharings)
	t.updateCluster(func(c *Cluster) {
		c.RekeyDue = c.RekeyDue || terms.RekeyDue
		c.Hosted, c.IndexOffset = terms.Hosted, 0
		if terms.Hosted {
			c.IndexOffset = terms.Index
		}
	})
	if err := t.admitRestoredMembers(terms.Joining, terms.Nonvoters); err != nil {
		return nil, err
	}
	for _, id := range slices.SortedFunc(slices.Values(terms.Stolen), compareNodeIDs) {
		if err := t.recordStolenDevices(id); err != nil {
			return nil, err
		}
	}
	t.skipLostVersionNumbers()
	t.recordSettledHeads(append([]Head{v.Head()}, terms.Settled...))

	// The record cannot name the approvers, because they sign a hash that covers it.
	t.audit(AuditActionRestore, t.cluster().Name, terms.Reason,
		newAttrs("reason", terms.Reason).with("lost", t.formatNodes(lostIDs...)...), t.clusterAttrs())
	t.nextMeta.Index, t.nextMeta.Time = terms.Index, terms.Time
	return t.commit(), nil
}

func (v *View) checkIncarnationTerms(terms *IncarnationTerms) *Error {
	cluster, ok := v.Cluster()
	if !ok {
		return refuse(WrongState, "the state has no cluster to restore")
	}
	if err := v.checkRestoreTime(terms.Time); err != nil {
		return err
	}
	followsState := terms.Incarnation > cluster.Incarnation && terms.Index > v.Index()
	if !followsState || terms.Incarnation > MaxIncarnation || terms.Index >= maxLogNumber {
		return refuse(Conflict, "incarnation %d, log index %d cannot follow the state's incarnation %d, log index %d",
			terms.Incarnation, terms.Index, cluster.Incarnation, v.Index())
	}
	if terms.Epoch > MaxIncarnation {
		return refuse(BadRequest, "the share epoch %d is too high", terms.Epoch)
	}
	return validateText("reason", terms.Reason, MaxReasonLen)
}

// parseLaterSharings returns the rows for [IncarnationTerms.Sharings], in the order in which they become current.
func (t *txn) parseLaterSharings(encoded []byte, terms *RestoreTerms) ([]*SharingRow, *Error) {
	if len(encoded) == 0 {
		return nil, nil
	}
	later, former, err := ParseSharings(encoded)
	if err != nil || later.Plan.IsRekey() != (terms.KCV != dkek.KCV{}) {
		return nil, refuse(BadRequest, "the description of the later DKEK shares is malformed")
	}
	return t.laterSharingRows(later, former, terms)
}

// recordStolenDevices records the former devices of a removed node as lost. If the state lists none, for example
// because the node joined later, it records the loss of an unlisted device with the current DKEK.
func (t *txn) recordStolenDevices(node dkek.NodeID) *Error {
	const reason = "machine stolen"
	var losses []DeviceLost
	for device := range t.FormerDevices() {
		if device.Node == node {
			losses = append(losses, DeviceLost{Serial: device.Serial, KCV: device.KCV, Reason: reason})
		}
	}
	if sharing, hasDKEK := t.ProvenSharing(); hasDKEK && losses == nil {
		losses = append(losses, DeviceLost{KCV: sharing.KCV, Reason: reason})
	}
	for _, loss := range losses {
		if err := loss.record(t); err != nil {
			return err
		}
	}
	return nil
}

// admitRestoredMembers adds the joining nodes, and updates the members that remain.
func (t *txn) admitRestoredMembers(joining []NewMember, nonvoters []dkek.NodeID) *Error {
	byID := func(a, b NewMember) int { return compareNodeIDs(a.ID, b.ID) }
	for _, node := range slices.SortedFunc(slices.Values(joining), byID) {
		node.ReadsTo = t.clusterVersion()
		m, err := node.checkAndBuildRow(t)
		if err != nil {
			return err
		}
		t.putRow(m)
		t.appendMemberChange(
			MemberChange{Action: MemberChangeAdd, Node: m.ID, Fingerprint: m.Fingerprint, Public: m.Public})
		t.audit("member add", m.Name, m.Fingerprint.String(), m.auditAttrs())
	}
	if count := t.rowCount(TableMembers); count == 0 || count > MaxVoters+MaxNonvoters {
		return refuse(BadRequest, "the restored cluster would have %d members, but must have 1 to %d",
			count, MaxVoters+MaxNonvoters)
	}

	// Every member starts with the same log, so none has to catch up before it votes. And every member supports the
	// command version, or it could not install the state.
	voters, _ := t.countVoters()
	for _, m := range slices.Collect(t.Members()) {
		updated := *m
		updated.ReadsTo = max(m.ReadsTo, t.clusterVersion())
		if !m.Voter && voters < MaxVoters && !slices.Contains(nonvoters, m.ID) {
			updated.Voter = true
			voters++
		}
		t.putRow(&updated)
	}
	return nil
}
