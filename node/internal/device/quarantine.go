package device

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/survey"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// After a cluster is restored from a backup, its devices can hold keys that were created after the
// backup and that the replicated state therefore does not know. Such keys are quarantined, and may
// exist nowhere else. Members report them to each other, so that the cluster can tell when the
// removal of a device would lose the last copy.

// errContentUnknown is returned if the node cannot tell yet which keys are quarantined.
var errContentUnknown = errors.New("node: the content of the device is not known")

// QuarantinedKeys returns the quarantined keys that a node created, but that are missing from the
// replicated state, up to [survey.MaxQuarantined]. Objects of other programs and of aborted requests
// are not included, and a device without a complete DKEK counts as empty. It returns an error if it
// cannot determine the contents of the device.
//
// If inspect is false, it only reads the [SlotTable], which is cheap. If inspect is true, it first
// scans the device if the table is out of date. A device with a DKEK that is unknown to the cluster
// cannot be scanned, and is then listed directly.
func (d *Device) QuarantinedKeys(ctx context.Context, inspect bool) (q safety.Quarantine, err error) {
	if d.node.StateMayBeIncomplete() {
		// The node is still catching up, so committed keys could appear to be missing.
		return q, errContentUnknown
	}
	view := d.node.View()
	if health := d.Health(); health != nil && errors.Is(health.Err, ErrDeviceBlank) {
		return q, nil
	}
	if !inspect {
		return d.slots.quarantinedKeys(view)
	}

	if scanErr := d.slots.ScanIfNeeded(ctx); errors.Is(scanErr, ErrForeignDKEK) {
		objects, err := d.listObjects(ctx)
		for _, object := range objects {
			tag, tagged := parseTag(object.Tag)
			if !tagged {
				continue
			}
			version, committed := view.VersionByRequest(tag.request)
			if !committed || d.isOtherKey(ctx, view, object, tag, version) {
				addQuarantined(&q, view, tag, object)
			}
		}
		return q, err
	}
	// Any other failure of the scan matters only if the table is invalid, which this call detects.
	return d.slots.quarantinedKeys(view)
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
		// An object that was quarantined before the state had a version for its request has not been
		// compared with that version yet, and is most likely its key.
		_, committed := view.VersionByRequest(content.Tag.request)
		awaitsComparison := committed && content.provisional && content.ref == (fsm.VersionRef{})
		if !awaitsComparison {
			addQuarantined(&q, view, content.Tag, content.Object)
		}
		if q.Truncated {
			break
		}
	}
	return q, nil
}

// addQuarantined adds an object to q, unless it was aborted. The object must not be the key of the
// version that its request created. If q is full, it sets q.Truncated instead.
func addQuarantined(q *safety.Quarantine, view *fsm.View, tag ObjectTag, object hsm.Object) {
	switch {
	case isAborted(view, tag):
		// The state accounts for the object.
	case len(q.Keys) == survey.MaxQuarantined:
		q.Truncated = true
	default:
		key := safety.QuarantinedKey{Request: tag.request, Label: text.Printable(object.Label)}
		if version, ok := view.VersionByRequest(tag.request); ok && key.Label == "" {
			key.Label = versionName(view, version) // the table drops the label of an object that fails its proof
		}
		if public := objectPublicKeyDER(object); public != nil {
			key.Public = fsm.FingerprintOf(public)
		}
		q.Keys = append(q.Keys, key)
	}
}
