package device

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/survey"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// After a cluster is restored from a backup, its devices can hold keys that were created after the backup
// and that the replicated state therefore does not know. Such keys are quarantined, and may exist nowhere
// else. Members report them to each other, so that the cluster can detect when the removal of a device
// would lose the last copy.
//
// A node tags each object that it creates with the ID of the request ([ObjectTag]). A key is missing from
// the state if the state has no version for that request, or has one with a different key.

// errContentUnknown is returned if the node cannot yet determine which keys are quarantined.
var errContentUnknown = errors.New("node: cannot determine yet which objects the device contains")

// QuarantinedKeys returns the quarantined keys that a node created, but that are missing from the
// replicated state, up to [survey.MaxQuarantined]. Objects of other programs and of aborted requests
// are not included, and a device without a complete DKEK counts as empty. It returns an error if it
// cannot determine the contents of the device.
//
// It reads the [SlotTable], the node's cached record of the device's contents, which is cheap. If
// mayQueryDevice is true and the table is out of date, it first refreshes the table by a scan of the device.
func (d *Device) QuarantinedKeys(ctx context.Context, mayQueryDevice bool) (safety.Quarantine, error) {
	if d.node.StateMayBeIncomplete() {
		// The node is still catching up, so committed keys could appear to be missing.
		return safety.Quarantine{}, errContentUnknown
	}
	view := d.node.View()
	if health := d.Health(); health != nil && errors.Is(health.Err, ErrDeviceBlank) {
		return safety.Quarantine{}, nil
	}
	if !mayQueryDevice {
		return d.slots.quarantinedKeys(view)
	}

	if scanErr := d.slots.ScanIfNeeded(ctx); errors.Is(scanErr, ErrForeignDKEK) {
		// A device whose DKEK is unknown to the cluster cannot be scanned into the table.
		return d.listQuarantinedKeys(ctx, view)
	}
	// Any other failure of the scan matters only if it leaves the table invalid. quarantinedKeys then
	// returns errContentUnknown.
	return d.slots.quarantinedKeys(view)
}

// listQuarantinedKeys implements [Device.QuarantinedKeys] without the table, by listing and examining the
// device's objects. If the listing fails, it returns the error along with any keys that were listed.
func (d *Device) listQuarantinedKeys(ctx context.Context, view *fsm.View) (safety.Quarantine, error) {
	var quarantine safety.Quarantine
	objects, listErr := d.listObjects(ctx)
	for _, object := range objects {
		tag, tagged := parseTag(object.Tag)
		if !tagged {
			continue
		}
		version, committed := view.VersionByRequest(tag.request)
		if !committed || d.isOtherKey(ctx, view, object, tag, version) {
			addQuarantined(&quarantine, view, tag, object)
		}
	}
	return quarantine, listErr
}

// quarantinedKeys implements [Device.QuarantinedKeys] from the table, without querying the device.
func (s *SlotTable) quarantinedKeys(view *fsm.View) (q safety.Quarantine, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.valid {
		return q, errContentUnknown
	}
	// otherSlots excludes the cluster's keys, so this loop is short even for a large device.
	for _, content := range s.otherSlots {
		// An object with a zero tag was not created by a node.
		if content.state != slotQuarantined || content.Tag == (ObjectTag{}) {
			continue
		}
		// The object may have been quarantined provisionally, because the state had no version for its
		// request yet. If the version has appeared since, the object is most likely its key, and is left
		// out until the table has compared the two. Until then, content.ref is zero.
		_, committed := view.VersionByRequest(content.Tag.request)
		compared := content.ref != (fsm.VersionRef{})
		awaitsComparison := committed && content.provisional && !compared
		if !awaitsComparison {
			addQuarantined(&q, view, content.Tag, content.Object)
		}
		if q.Truncated {
			break
		}
	}
	return q, nil
}

// addQuarantined adds an object to q, unless its creation was aborted. If q is full, it sets q.Truncated
// instead. The caller must have established that the object is not the key of a version in view.
func addQuarantined(q *safety.Quarantine, view *fsm.View, tag ObjectTag, object hsm.Object) {
	switch {
	case isAborted(view, tag):
		// The object never became a key, so nothing is lost with it.
	case len(q.Keys) == survey.MaxQuarantined:
		q.Truncated = true
	default:
		key := safety.QuarantinedKey{Request: tag.request, Label: text.SanitiseLabel(object.Label)}
		if version, ok := view.VersionByRequest(tag.request); ok && key.Label == "" {
			// The table has no label for an object that was tested in the device and turned out not to
			// be this version's key. Use the version's name instead.
			key.Label = versionName(view, version)
		}
		if public := objectPublicKeyDER(object); public != nil {
			key.Public = fsm.FingerprintOf(public)
		}
		q.Keys = append(q.Keys, key)
	}
}
