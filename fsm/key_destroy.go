package fsm

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Tombstone says that a version is destroyed and which devices have yet to confirm
// that they do not hold it. Its change key is a [Version]'s.
type Tombstone struct {
	Key      KeyID         `cbor:"1,keyasint"`
	N        uint64        `cbor:"2,keyasint"`
	Index    uint64        `cbor:"3,keyasint"` // of the Destroy, in the log
	Time     int64         `cbor:"4,keyasint"`
	Awaiting []dkek.NodeID `cbor:"5,keyasint,omitempty"`
	// Except are the nodes whose confirmation an operator waived.
	Except []dkek.NodeID `cbor:"6,keyasint,omitempty"`
}

func (*Tombstone) table() Table         { return TableTombstones }
func (x *Tombstone) primaryKey() string { return versionRowKey(x.Key, x.N) }

func versionName(name string, n uint64) string {
	if n == 0 {
		return name
	}
	return fmt.Sprintf("%s@%d", name, n)
}

// updateVersions changes one version, or with n = 0 every version to which the change
// applies. It refuses if the change applies to none.
func (t *txn) updateVersions(key *Key, n uint64, change func(*Version) bool) (int, *Error) {
	versions := slices.Collect(t.Versions(key.ID))
	if n != 0 {
		v, ok := t.Version(key.ID, n)
		if !ok {
			return 0, refuse(NotFound, "no version %s", versionName(key.Name, n))
		}
		versions = []*Version{v}
	}
	applies := 0
	for _, v := range versions {
		next := *v
		if !change(&next) {
			continue
		}
		applies++
		t.putRow(&next)
	}
	if applies == 0 {
		return 0, refuse(WrongState, "%s is %s", versionName(key.Name, n), versions[len(versions)-1].State)
	}
	return applies, nil
}

// KeyDelete marks a version, or with 0 all versions, for deletion. They are destroyed
// after a wait; until then the deletion can be taken back.
type KeyDelete struct {
	Name    string `cbor:"1,keyasint"`
	Version uint64 `cbor:"2,keyasint,omitempty"`
	// After is the wait in milliseconds, 1 or more; 0 means the policy's.
	After int64 `cbor:"3,keyasint,omitempty"`
	// Ranges, instead of Version, are versions that exist and are not the newest. Those that are deleted
	// already stay as they are. Since version 11.
	Ranges VersionRanges `cbor:"4,keyasint,omitempty"`
}

func (b *KeyDelete) minVersion() uint64 { return b.Ranges.minVersion() }

// Operation returns what a caller must be permitted for this deletion.
func (b *KeyDelete) Operation(key *Key, by dkek.Fingerprint) *KeyUse {
	u := key.Change(ActionDelete, b.Version, b.After, by)
	if b.Ranges != "" {
		u.Ranges, u.Newest = b.Ranges, 0
	}
	return u
}

func (*KeyDelete) Kind() Kind { return KindKeyDelete }

func (b *KeyDelete) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Name)
	if err != nil {
		return Value{}, err
	}
	if b.After < 0 || b.After > MaxDeleteWait.Milliseconds() {
		return Value{}, refuse(BadRequest, "delete after: want up to %v", words.Duration(MaxDeleteWait))
	}
	wait := b.After
	if wait == 0 {
		wait = t.cluster().Policy.DeleteTime().Milliseconds()
	}
	if err := t.checkRangesDeletable(key, b.Ranges); err != nil {
		return Value{}, err
	}
	act := t.callerAttribution()
	err = t.updateVersionRanges(key, b.Version, b.Ranges, "left to delete", func(v *Version) bool {
		if v.State != Enabled && v.State != Disabled {
			return false
		}
		v.Before, v.State, v.DeleteAfter, v.Mark = v.State, Pending, t.now+wait, ""
		v.Deleted = act
		return true
	})
	if err != nil {
		return Value{}, err
	}
	if err := t.consumeRuleApproval(b.Operation(key, t.caller())); err != nil {
		return Value{}, err
	}
	t.audit("key delete", b.Ranges.formatRef(b.Name, b.Version), fmt.Sprintf("after %d ms", wait),
		t.changedVersionAttrs(key).with("wait_ms", formatInt(wait)).with("due", formatUnixMilli(t.now+wait)).with("reason", t.auditReason))
	return Value{}, nil
}

// KeyUndelete takes a deletion back.
type KeyUndelete struct {
	Name    string        `cbor:"1,keyasint"`
	Version uint64        `cbor:"2,keyasint,omitempty"`
	Ranges  VersionRanges `cbor:"3,keyasint,omitempty"` // instead of Version; since version 11
}

func (b *KeyUndelete) minVersion() uint64 { return b.Ranges.minVersion() }

func (*KeyUndelete) Kind() Kind { return KindKeyUndelete }

func (b *KeyUndelete) apply(t *txn) (Value, *Error) {
	key, err := t.authoriseAndGetKey(Manage, b.Name)
	if err != nil {
		return Value{}, err
	}
	err = t.updateVersionRanges(key, b.Version, b.Ranges, "pending deletion", func(v *Version) bool {
		if v.State != Pending {
			return false
		}
		v.State, v.Before, v.DeleteAfter, v.Deleted = v.Before, 0, 0, nil
		return true
	})
	if err != nil {
		return Value{}, err
	}
	t.audit("key undelete", b.Ranges.formatRef(b.Name, b.Version), "", t.changedVersionAttrs(key))
	return Value{}, nil
}

// Destroy ends pending versions whose wait is over, all of them or none. It removes
// their blobs, and every device that could hold them has to confirm that it does not.
type Destroy struct {
	Items []VersionRef `cbor:"1,keyasint"`
}

func (*Destroy) Kind() Kind { return KindDestroy }

func (b *Destroy) apply(t *txn) (Value, *Error) {
	if err := t.requireMember(); err != nil {
		return Value{}, err
	}
	if err := validateVersionRefs(b.Items); err != nil {
		return Value{}, err
	}
	var awaiting []dkek.NodeID
	for m := range t.Members() {
		if m.Device != nil {
			awaiting = append(awaiting, m.ID)
		}
	}
	for _, item := range b.Items {
		v, ok := t.Version(item.Key, item.N)
		if !ok {
			return Value{}, refuse(NotFound, "no version %d of key %v", item.N, item.Key)
		}
		if v.State != Pending || t.now < v.DeleteAfter {
			return Value{}, refuse(WrongState, "version %d of key %v is %s and not due", item.N, item.Key, v.State)
		}
		next := *v
		next.State, next.Material.Blob, next.Former = Destroying, nil, nil
		t.putRow(&next)
		stone := &Tombstone{Key: item.Key, N: item.N, Index: t.logIndex, Time: t.now, Awaiting: awaiting}
		t.putRow(stone)
		t.markDestroyedIfConfirmed(stone)
		t.removeRow(&Coverage{Key: item.Key, N: item.N})
		t.removeCertificate(item)
		t.removeAttestations(item)
		t.removeScheduleIfObsolete(item)
		t.audit("key destroy", t.versionNameOf(item), "", v.Material.auditAttrs().with("due", formatUnixMilli(v.DeleteAfter)))
	}
	return Value{}, nil
}

func validateVersionRefs(items []VersionRef) *Error {
	if len(items) == 0 || len(items) > MaxBatchItems {
		return refuse(BadRequest, "%d versions: want 1 to %d", len(items), MaxBatchItems)
	}
	seen := make(map[VersionRef]bool, len(items))
	for _, item := range items {
		if seen[item] {
			return refuse(BadRequest, "version %d of key %v is named twice", item.N, item.Key)
		}
		seen[item] = true
	}
	return nil
}

func (t *txn) versionNameOf(ref VersionRef) string {
	if key, ok := t.KeyByID(ref.Key); ok {
		return versionName(key.Name, ref.N)
	}
	return versionName(ref.Key.String(), ref.N)
}

// confirmDestruction removes a node from those whose confirmation is awaited.
func (t *txn) confirmDestruction(stone *Tombstone, node dkek.NodeID) {
	next := *stone
	next.Awaiting = slices.DeleteFunc(slices.Clone(stone.Awaiting), func(id dkek.NodeID) bool { return id == node })
	t.putRow(&next)
	t.markDestroyedIfConfirmed(&next)
}

// markDestroyedIfConfirmed marks a version as destroyed once no confirmation is awaited.
func (t *txn) markDestroyedIfConfirmed(stone *Tombstone) {
	v, ok := t.Version(stone.Key, stone.N)
	if !ok || len(stone.Awaiting) > 0 || v.State != Destroying {
		return
	}
	next := *v
	next.State = Destroyed
	if len(stone.Except) > 0 {
		next.State = DestroyedExcept
	}
	t.putRow(&next)
}

// DestroyConfirm says that a node's device does not hold versions. The node has
// listed the device's objects after it applied the Destroy.
type DestroyConfirm struct {
	Node   dkek.NodeID  `cbor:"1,keyasint"`
	Serial string       `cbor:"2,keyasint"` // of the device
	Items  []VersionRef `cbor:"3,keyasint"`
}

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
	for _, item := range b.Items {
		stone, ok := t.Tombstone(item.Key, item.N)
		if !ok {
			return Value{}, refuse(NotFound, "version %d of key %v is not destroyed", item.N, item.Key)
		}
		if slices.Contains(stone.Awaiting, b.Node) {
			t.confirmDestruction(stone, b.Node)
		}
	}
	return Value{}, nil
}

// DestroyExcept waives the confirmation of nodes whose devices cannot be asked, at an
// operator's request. The version then ends as [DestroyedExcept].
type DestroyExcept struct {
	Items  []VersionRef  `cbor:"1,keyasint"`
	Nodes  []dkek.NodeID `cbor:"2,keyasint"`
	Reason string        `cbor:"3,keyasint"`
}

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
	for _, item := range b.Items {
		stone, ok := t.Tombstone(item.Key, item.N)
		if !ok {
			return Value{}, refuse(NotFound, "version %d of key %v is not destroyed", item.N, item.Key)
		}
		next := *stone
		next.Except, next.Awaiting = slices.Clone(stone.Except), nil
		for _, id := range stone.Awaiting {
			if slices.Contains(b.Nodes, id) {
				next.Except = append(next.Except, id)
			} else {
				next.Awaiting = append(next.Awaiting, id)
			}
		}
		if len(next.Except) == len(stone.Except) {
			return Value{}, refuse(WrongState, "%s awaits none of these nodes", t.versionNameOf(item))
		}
		t.putRow(&next)
		t.markDestroyedIfConfirmed(&next)
		t.audit("key destroy except", t.versionNameOf(item), b.Reason,
			newAttrs("member", t.formatNodes(next.Except[len(stone.Except):]...)...).with("reason", b.Reason))
	}
	return Value{}, nil
}
