package fsm

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// This file has the commands that delete key versions. A deletion takes three steps:
//
//  1. KeyDelete puts a version into the state Pending for a waiting period. KeyUndelete can cancel
//     the deletion until the next step.
//  2. After the waiting period, a member proposes Destroy. This removes the version's blob (wrapped
//     key), puts the version into the state Destroying, and creates a Tombstone.
//  3. Each node confirms with DestroyConfirm that its device does not hold the version. After the
//     last confirmation, the version is Destroyed. If a device is unreachable, an operator can waive
//     its confirmation with DestroyExcept.

// Tombstone records the destruction of a version, and tracks the nodes that have yet to confirm it.
// A [Change] identifies the row in the same way as that of the [Version].
type Tombstone struct {
	Key   KeyID  `cbor:"1,keyasint"`
	N     uint64 `cbor:"2,keyasint"` // version number
	Index uint64 `cbor:"3,keyasint"` // log index of the Destroy command
	Time  int64  `cbor:"4,keyasint"` // log time of that command, in Unix milliseconds

	// Awaiting lists the nodes whose confirmation is outstanding.
	Awaiting []dkek.NodeID `cbor:"5,keyasint,omitempty"`

	// Except lists the nodes whose confirmation an operator has waived.
	Except []dkek.NodeID `cbor:"6,keyasint,omitempty"`
}

func (*Tombstone) table() Table          { return TableTombstones }
func (ts *Tombstone) primaryKey() string { return versionRowKey(ts.Key, ts.N) }

// allKeyVersions is passed instead of a version number to select all versions of a key.
const allKeyVersions = 0

// versionName formats version n of the named key as "name@n". If n is allKeyVersions, it returns the
// name alone.
func versionName(name string, n uint64) string {
	if n == allKeyVersions {
		return name
	}
	return fmt.Sprintf("%s@%d", name, n)
}

// updateVersions calls update on a copy of version n of key, or on a copy of each version if n is
// allKeyVersions. It stores the copies for which update returns true, and returns their number.
//
// The error has the code NotFound if version n does not exist, and WrongState if update returns
// true for no version.
func (t *txn) updateVersions(key *Key, n uint64, update func(*Version) bool) (int, *Error) {
	versions := slices.Collect(t.Versions(key.ID))
	if n != allKeyVersions {
		version, ok := t.Version(key.ID, n)
		if !ok {
			return 0, refuse(NotFound, "key version %s does not exist", versionName(key.Name, n))
		}
		versions = []*Version{version}
	}

	count := 0
	for _, version := range versions {
		updated := *version
		accepted := update(&updated)
		if !accepted {
			continue
		}
		count++
		t.putRow(&updated)
	}
	if count == 0 {
		return 0, refuse(WrongState, "%s is %s", versionName(key.Name, n), versions[len(versions)-1].State)
	}
	return count, nil
}

// KeyDelete is the command that schedules versions of a key for destruction. It skips versions that
// are already deleted, and fails if that leaves none. If the key has an approval rule, the command
// requires an approved ceremony.
type KeyDelete struct {
	Name string `cbor:"1,keyasint"`

	// Version is the number of the version to delete. Zero selects the versions in Ranges, or all
	// versions if Ranges is empty.
	Version uint64 `cbor:"2,keyasint,omitempty"`

	// After is the waiting period in milliseconds. Zero selects the one in the cluster's policy.
	After int64 `cbor:"3,keyasint,omitempty"`

	// Ranges selects several versions. They must all exist, and must not include the newest.
	// Since command version 11.
	Ranges VersionRanges `cbor:"4,keyasint,omitempty"`
}

func (b *KeyDelete) minVersion() uint64 { return b.Ranges.minVersion() }

// Operation describes this deletion as the [KeyUse] that must be approved for caller if key has an
// approval rule.
func (b *KeyDelete) Operation(key *Key, caller dkek.Fingerprint) *KeyUse {
	// key.Change builds the description. It does not modify the key.
	operation := key.Change(ActionDelete, b.Version, b.After, caller)
	if b.Ranges != "" {
		operation.Ranges = b.Ranges
		// An approval to delete all versions is tied to the newest version number, so that it cannot
		// extend to a version that a later rotation adds. key.Change has set that number, because
		// b.Version is 0. Clear it: ranges name their versions, so a rotation does not affect them.
		operation.Newest = 0
	}
	return operation
}

// Kind implements [Body].
func (*KeyDelete) Kind() Kind { return KindKeyDelete }

func (b *KeyDelete) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Name)
	if err != nil {
		return Value{}, err
	}
	if b.After < 0 || b.After > MaxDeleteWait.Milliseconds() {
		return Value{}, refuse(BadRequest, "the waiting period of a deletion must be between 0 and %v",
			words.Duration(MaxDeleteWait))
	}
	waitMillis := b.After
	if waitMillis == 0 {
		waitMillis = t.cluster().Policy.DeleteTime().Milliseconds()
	}
	if err := t.checkRangesDeletable(key, b.Ranges); err != nil {
		return Value{}, err
	}

	deletedBy := t.callerAttribution()
	// If the callback accepts no version in the ranges, the error is "no version of ... is left to delete".
	err = t.updateVersionRanges(key, b.Version, b.Ranges, "left to delete", func(version *Version) bool {
		if version.State.Deleted() {
			return false
		}
		version.Before = version.State // the state that KeyUndelete restores
		version.State = Pending
		version.DeleteAfter = t.now + waitMillis
		if t.clusterVersion() >= TimeResetSince {
			version.DeleteWait = waitMillis
		}
		version.Deleted = deletedBy
		// A program that disables a version can tag it with a mark, and later enable all versions with
		// that mark (see KeyMarkedState). That must not enable a deleted version.
		version.Mark = ""
		return true
	})
	if err != nil {
		return Value{}, err
	}
	// If the key has an approval rule, use up the ceremony that approved this deletion. If there is
	// none, the transaction is discarded together with the updates above.
	if err := t.consumeRuleApproval(b.Operation(key, t.caller())); err != nil {
		return Value{}, err
	}

	t.audit("key delete", b.Ranges.formatRef(b.Name, b.Version), fmt.Sprintf("after %d ms", waitMillis),
		t.changedVersionAttrs(key).
			with("wait_ms", formatInt(waitMillis)).
			with("due", formatUnixMilli(t.now+waitMillis)).
			with("reason", t.auditReason))
	return Value{}, nil
}

// UndeleteDisabledSince is the first command version that has [KeyUndelete.Disable].
const UndeleteDisabledSince = 15

// KeyUndelete is the command that cancels pending deletions. Unless Disable is set, each version
// returns to the state that it had before, enabled or disabled.
type KeyUndelete struct {
	Name string `cbor:"1,keyasint"`

	// Version is the number of the version to restore. Zero selects the versions in Ranges, or all
	// versions if Ranges is empty.
	Version uint64 `cbor:"2,keyasint,omitempty"`

	// Ranges selects several versions. Since command version 11.
	Ranges VersionRanges `cbor:"3,keyasint,omitempty"`

	// Disable leaves the versions disabled, whatever their previous state. Since command version 15.
	Disable bool `cbor:"4,keyasint,omitempty"`
}

func (b *KeyUndelete) minVersion() uint64 {
	if b.Disable {
		return UndeleteDisabledSince
	}
	return b.Ranges.minVersion()
}

// Kind implements [Body].
func (*KeyUndelete) Kind() Kind { return KindKeyUndelete }

func (b *KeyUndelete) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Name)
	if err != nil {
		return Value{}, err
	}

	// If the callback accepts no version in the ranges, the error is "no version of ... is pending deletion".
	err = t.updateVersionRanges(key, b.Version, b.Ranges, "pending deletion", func(version *Version) bool {
		if version.State != Pending {
			return false
		}
		version.State = version.Before
		version.Before = 0
		version.DeleteAfter, version.DeleteWait = 0, 0
		version.Deleted = nil
		if b.Disable {
			version.State, version.Mark = Disabled, "" // with a mark, a KeyMarkedState could enable the version
		}
		return true
	})
	if err != nil {
		return Value{}, err
	}

	t.audit("key undelete", b.Ranges.formatRef(b.Name, b.Version), "", t.changedVersionAttrs(key))
	return Value{}, nil
}

// Destroy is the command that irreversibly removes the blobs of pending versions whose waiting
// period is over. Every member that has a device must then confirm that the device does not hold
// them. If any of the versions is not due, the whole command fails.
type Destroy struct {
	Items []VersionRef `cbor:"1,keyasint"`

	// Deadline makes versions due up to that [Version.DeleteAfter], even if the log time is earlier. The leader
	// measures waiting periods in running time, and appends the command only once they are over. The bound protects a
	// version that is undeleted and deleted again meanwhile. Since command version 15.
	Deadline int64 `cbor:"2,keyasint,omitempty"`
}

func (b *Destroy) minVersion() uint64 {
	if b.Deadline != 0 {
		return TimeResetSince
	}
	return 1
}

// Kind implements [Body].
func (*Destroy) Kind() Kind { return KindDestroy }

func (b *Destroy) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	if err := validateVersionRefs(b.Items); err != nil {
		return Value{}, err
	}

	var awaiting []dkek.NodeID
	for member := range t.Members() {
		if member.Device != nil {
			awaiting = append(awaiting, member.ID)
		}
	}
	for _, ref := range b.Items {
		version, ok := t.Version(ref.Key, ref.N)
		if !ok {
			return Value{}, refuse(NotFound, "version %d of key %v does not exist", ref.N, ref.Key)
		}
		if version.State != Pending || max(t.now, b.Deadline) < version.DeleteAfter {
			return Value{}, refuse(WrongState, "version %d of key %v is %s and not due for destruction",
				ref.N, ref.Key, version.State)
		}
		t.destroyKeyVersion(version, awaiting)
	}
	return Value{}, nil
}

// destroyKeyVersion removes the blobs of version and the rows that depend on it, and creates a
// tombstone that awaits the confirmations of the given nodes.
func (t *txn) destroyKeyVersion(version *Version, awaiting []dkek.NodeID) {
	updated := *version
	updated.State = Destroying
	updated.Material.Blob = nil
	updated.Former = nil // the blob from before a rekey
	t.putRow(&updated)

	ref := version.Ref()
	tombstone := &Tombstone{Key: ref.Key, N: ref.N, Index: t.logIndex, Time: t.now, Awaiting: awaiting}
	t.putRow(tombstone)
	t.markDestroyedIfConfirmed(tombstone) // awaiting may be empty

	t.removeRow(&Coverage{Key: ref.Key, N: ref.N})
	t.removeRow(&EncryptionCount{Key: ref.Key, N: ref.N})
	t.removeCertificate(ref)
	t.removeAttestations(ref)
	t.removeScheduleIfObsolete(ref)
	t.audit("key destroy", t.versionNameOf(ref), "",
		version.Material.auditAttrs().with("due", formatUnixMilli(version.DeleteAfter)))
}

// validateVersionRefs checks that a command lists between 1 and [MaxBatchItems] versions, without
// duplicates.
func validateVersionRefs(refs []VersionRef) *Error {
	if len(refs) == 0 || len(refs) > MaxBatchItems {
		return refuse(BadRequest,
			"malformed request: the request lists %d key versions, but must list 1 to %d", len(refs), MaxBatchItems)
	}
	seen := make(map[VersionRef]bool, len(refs))
	for _, ref := range refs {
		if seen[ref] {
			return refuse(BadRequest, "malformed request: version %d of key %v is listed twice", ref.N, ref.Key)
		}
		seen[ref] = true
	}
	return nil
}

// versionNameOf formats ref as [versionName] does. If the key does not exist, its ID replaces the
// name.
func (t *txn) versionNameOf(ref VersionRef) string {
	if key, ok := t.KeyByID(ref.Key); ok {
		return versionName(key.Name, ref.N)
	}
	return versionName(ref.Key.String(), ref.N)
}

// confirmDestruction removes node from the nodes that tombstone awaits, and completes the
// destruction if it was the last one. It is also called when a member is removed from the cluster.
func (t *txn) confirmDestruction(tombstone *Tombstone, node dkek.NodeID) {
	updated := *tombstone
	updated.Awaiting = slices.DeleteFunc(slices.Clone(tombstone.Awaiting),
		func(id dkek.NodeID) bool { return id == node })
	t.putRow(&updated)
	t.markDestroyedIfConfirmed(&updated)
}

// markDestroyedIfConfirmed moves a version from Destroying to its final state if its tombstone
// awaits no more confirmations.
func (t *txn) markDestroyedIfConfirmed(tombstone *Tombstone) {
	version, ok := t.Version(tombstone.Key, tombstone.N)
	if !ok || len(tombstone.Awaiting) > 0 || version.State != Destroying {
		return
	}
	updated := *version
	updated.State = Destroyed
	if len(tombstone.Except) > 0 {
		updated.State = DestroyedExcept
	}
	t.putRow(&updated)
}

// DestroyConfirm is the command with which a node confirms that its device does not hold the listed
// versions. The confirmation must be based on an inspection of the device that the node made after it
// applied the [Destroy].
type DestroyConfirm struct {
	Node   dkek.NodeID  `cbor:"1,keyasint"`
	Serial string       `cbor:"2,keyasint"` // serial number of the node's device
	Items  []VersionRef `cbor:"3,keyasint"`
}

// Kind implements [Body].
func (*DestroyConfirm) Kind() Kind { return KindDestroyConfirm }

func (b *DestroyConfirm) apply(t *txn) (Value, *Error) {
	if err := t.requireNode(b.Node); err != nil {
		return Value{}, err
	}
	if err := validateVersionRefs(b.Items); err != nil {
		return Value{}, err
	}
	if err := t.checkReportedDevice(b.Node, b.Serial); err != nil {
		return Value{}, err
	}

	for _, ref := range b.Items {
		tombstone, ok := t.Tombstone(ref.Key, ref.N)
		if !ok {
			return Value{}, refuse(NotFound, "version %d of key %v is not destroyed", ref.N, ref.Key)
		}
		if slices.Contains(tombstone.Awaiting, b.Node) {
			t.confirmDestruction(tombstone, b.Node)
		}
	}
	return Value{}, nil
}

// DestroyExcept is the command with which an operator waives the confirmations of nodes whose
// devices are unreachable. The final state of the versions is then [DestroyedExcept], since those
// devices may still hold them. Each version must await at least one of the nodes.
type DestroyExcept struct {
	Items  []VersionRef  `cbor:"1,keyasint"`
	Nodes  []dkek.NodeID `cbor:"2,keyasint"` // nodes whose confirmation is waived
	Reason string        `cbor:"3,keyasint"` // for the audit record
}

// Kind implements [Body].
func (*DestroyExcept) Kind() Kind { return KindDestroyExcept }

func (b *DestroyExcept) apply(t *txn) (Value, *Error) {
	if err := t.requireOperator(); err != nil {
		return Value{}, err
	}
	if err := validateVersionRefs(b.Items); err != nil {
		return Value{}, err
	}
	if err := validateText("reason", b.Reason, MaxReasonLen); err != nil {
		return Value{}, err
	}

	for _, ref := range b.Items {
		tombstone, ok := t.Tombstone(ref.Key, ref.N)
		if !ok {
			return Value{}, refuse(NotFound, "version %d of key %v is not destroyed", ref.N, ref.Key)
		}
		var waived, stillAwaiting []dkek.NodeID
		for _, id := range tombstone.Awaiting {
			if slices.Contains(b.Nodes, id) {
				waived = append(waived, id)
			} else {
				stillAwaiting = append(stillAwaiting, id)
			}
		}
		if len(waived) == 0 {
			return Value{}, refuse(WrongState,
				"the destruction of %s is not waiting for any of these nodes: "+
					"specify a node that has yet to confirm it", t.versionNameOf(ref))
		}

		updated := *tombstone
		updated.Awaiting = stillAwaiting
		updated.Except = slices.Concat(tombstone.Except, waived)
		t.putRow(&updated)
		t.markDestroyedIfConfirmed(&updated)
		t.audit("key destroy except", t.versionNameOf(ref), b.Reason,
			newAttrs("member", t.formatNodes(waived...)...).with("reason", b.Reason))
	}
	return Value{}, nil
}
