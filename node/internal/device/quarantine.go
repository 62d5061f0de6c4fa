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

var errContentUnknown = errors.New("node: the content of the device is not known")

// QuarantinedKeys returns the keys in the device that a custodian created and that the state does not have. It reads the
// table of slots, which is cheap. With inspect, it lists the device if that table is closed, as it is for a device
// whose DKEK the state does not have. It returns an error if it cannot determine the content.
func (d *Device) QuarantinedKeys(ctx context.Context, inspect bool) (q safety.Quarantine, err error) {
	if d.node.StateMayBeIncomplete() {
		return q, errContentUnknown // every key would appear to be missing from the state
	}
	view := d.node.View()
	if h := d.Health(); h != nil && errors.Is(h.Err, ErrDeviceBlank) {
		return q, nil
	}
	if inspect && errors.Is(d.slots.ScanIfNeeded(ctx), ErrForeignDKEK) {
		objects, err := d.listObjects(ctx)
		for _, object := range objects {
			if tag, ours := parseTag(object.Tag); ours {
				addQuarantined(&q, view, tag, object)
			}
		}
		return q, err
	}
	return d.slots.quarantinedKeys(view)
}

func (s *SlotTable) quarantinedKeys(view *fsm.View) (q safety.Quarantine, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.valid {
		return q, errContentUnknown
	}
	for _, c := range s.otherSlots { // this map does not have the cluster's keys
		if c.state == slotQuarantined && c.Tag != (ObjectTag{}) {
			addQuarantined(&q, view, c.Tag, c.Object)
		}
		if q.Truncated {
			break
		}
	}
	return q, nil
}

// addQuarantined adds a custodian's object to q, unless the state has its version or has aborted its request.
func addQuarantined(q *safety.Quarantine, view *fsm.View, tag ObjectTag, object hsm.Object) {
	_, committed := view.VersionByRequest(tag.request)
	_, aborted := view.Aborted(tag.request)
	switch {
	case committed || aborted:
	case len(q.Keys) == survey.MaxQuarantined:
		q.Truncated = true
	default:
		key := safety.QuarantinedKey{Request: tag.request, Label: text.Printable(object.Label)}
		if public := objectPublicKeyDER(object); public != nil {
			key.Public = fsm.FingerprintOf(public)
		}
		q.Keys = append(q.Keys, key)
	}
}
